# Writes to the NBD URI $1 and reads everything back, in turns, until the file $2.stop exists. The write log is $2.writes.
# Short turns find a lost write before a later write to the same block hides it.
while :; do
    if grep -qs '^S' "$2.writes"; then
        blockctl load check "$1" "$2.writes"
    fi
    [ ! -e "$2.stop" ] || break
    date +%s
    blockctl load "$1" --yes --depth 4 --secs 20 --log "$2.writes"
done
touch "$2.done"
