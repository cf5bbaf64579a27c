# Prints the memory in bytes, the descriptors and the threads of the process $1.
# Pages of files are left out of the memory, because the kernel drops and loads them at will.
awk '/^(RssAnon|RssShmem|VmSwap):/ { kib += $2 } END { printf "%.0f\n", kib * 1024 }' "/proc/$1/status"
ls "/proc/$1/fd" | wc -l
ls "/proc/$1/task" | wc -l
