#!/bin/bash
# Runs the scripts that arrive on the second serial port. Every field of a request or reply ends with a NUL byte.
# A request is a script. A reply is its exit status, standard output and standard error.
export PATH=/usr/sbin:/usr/bin HOME=/root
cd /root || exit
exec 3<> /dev/ttyS1
stty raw -echo clocal <&3
printf 'booted\0' >&3
count=0
# Reading through a pipe keeps bash from changing the terminal's settings.
cat <&3 | while IFS= read -r -d '' script; do
    # Each script has files of its own, because it may leave processes behind that write to them.
    output=/run/agent/$((count += 1))
    bash -e -o pipefail -c "$script" < /dev/null > "$output.out" 2> "$output.err" 3>&-
    printf '%s\0' "$?" "$(< "$output.out")" "$(< "$output.err")" >&3
done
