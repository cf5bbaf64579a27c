//! Safe wrappers for the system calls that the standard library lacks.
//!
//! The event loop and blockd use them for clocks, socket options, block devices and resource limits. [`discard`] and
//! [`punch_hole`] erase data, and leave it to their callers to check the range.
//!
//! # Errors
//!
//! The fallible functions return the operating system's error unchanged.

use proto::Time;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Returns the time on `CLOCK_BOOTTIME`. That clock keeps running during suspend, so a suspend cannot extend
/// a lease.
#[must_use]
pub fn now() -> Time {
    Time(clock_nanos(libc::CLOCK_BOOTTIME))
}

/// Returns the CPU time that the calling thread has used.
#[must_use]
pub fn thread_cpu_time() -> Duration {
    Duration::from_nanos(clock_nanos(libc::CLOCK_THREAD_CPUTIME_ID))
}

fn clock_nanos(clock: libc::clockid_t) -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer refers to a local `timespec` that is valid for writes.
    let result = unsafe { libc::clock_gettime(clock, &raw mut time) };
    assert_eq!(result, 0, "the clock can be read");
    time.tv_sec.cast_unsigned() * 1_000_000_000 + time.tv_nsec.cast_unsigned()
}

/// Returns whether the peer has closed a socket, which may still hold unread data.
#[must_use]
pub fn has_hung_up(socket: &impl AsFd) -> bool {
    let mut entry = libc::pollfd { fd: socket.as_fd().as_raw_fd(), events: libc::POLLRDHUP, revents: 0 };
    // SAFETY: the pointer refers to one local `pollfd` that is valid for writes.
    let ready = unsafe { libc::poll(&raw mut entry, 1, 0) };
    ready == 1 && entry.revents & libc::POLLRDHUP != 0
}

/// Creates an eventfd. It is blocking so that io_uring waits on it instead of returning EAGAIN.
pub fn eventfd() -> io::Result<OwnedFd> {
    // SAFETY: the call takes no pointers, and its result is checked before use.
    let fd = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor was just created and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Returns whether a write to the file would return without waiting.
#[must_use]
pub fn is_writable(file: &File) -> bool {
    let mut request = libc::pollfd { fd: file.as_raw_fd(), events: libc::POLLOUT, revents: 0 };
    // SAFETY: the pointer refers to one local `pollfd`, and the borrow keeps the descriptor open.
    unsafe { libc::poll(&raw mut request, 1, 0) };
    request.revents & libc::POLLOUT != 0
}

/// Takes the sockets that systemd has passed to this process. Later calls return none.
pub fn inherited_sockets() -> io::Result<Vec<OwnedFd>> {
    static ARE_TAKEN: AtomicBool = AtomicBool::new(false);
    if ARE_TAKEN.swap(true, Ordering::Relaxed) {
        return Ok(Vec::new());
    }

    // SAFETY: systemd has opened these descriptors for this process, and only the first call takes them.
    Ok(sd_notify::listen_fds()?.map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }).collect())
}

/// Raises the backlog of a listening socket to the system's limit, so that a burst of connections does not make the
/// kernel drop those of real peers.
pub fn maximize_backlog(listener: &impl AsFd) -> io::Result<()> {
    // SAFETY: the call takes no pointers, and the borrow keeps the descriptor open.
    let result = unsafe { libc::listen(listener.as_fd().as_raw_fd(), libc::c_int::MAX) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Enables TCP keepalive so that a dead client is detected after about 20 seconds. Until then, its connection
/// keeps the volume attached and no other node can open it.
pub fn enable_keepalive(fd: &impl AsFd) -> io::Result<()> {
    set_socket_option(fd, libc::SOL_SOCKET, libc::SO_KEEPALIVE, 1)?;
    set_socket_option(fd, libc::IPPROTO_TCP, libc::TCP_KEEPIDLE, 8)?;
    set_socket_option(fd, libc::IPPROTO_TCP, libc::TCP_KEEPINTVL, 3)?;
    set_socket_option(fd, libc::IPPROTO_TCP, libc::TCP_KEEPCNT, 4)?;
    // Keepalive does not apply while sent data is unacknowledged. This timeout, in milliseconds, covers that
    // case.
    set_socket_option(fd, libc::IPPROTO_TCP, libc::TCP_USER_TIMEOUT, 20_000)
}

fn set_socket_option(
    fd: &impl AsFd,
    level: libc::c_int,
    option: libc::c_int,
    value: libc::c_int,
) -> io::Result<()> {
    let len = libc::socklen_t::try_from(size_of::<libc::c_int>()).expect("a small constant");
    // SAFETY: `value` is valid for reads of `len` bytes, and the borrow keeps the descriptor open.
    let result =
        unsafe { libc::setsockopt(fd.as_fd().as_raw_fd(), level, option, (&raw const value).cast(), len) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Reads a socket option.
///
/// # Safety
/// Every bit pattern must be a valid `T`.
unsafe fn socket_option<T>(
    fd: &impl AsFd,
    level: libc::c_int,
    option: libc::c_int,
    mut value: T,
) -> io::Result<T> {
    let mut len = libc::socklen_t::try_from(size_of::<T>()).expect("a small constant");
    let fd = fd.as_fd().as_raw_fd();
    // SAFETY: `value` is valid for writes of `len` bytes, and the borrow keeps the descriptor open.
    let result = unsafe { libc::getsockopt(fd, level, option, (&raw mut value).cast(), &raw mut len) };
    if result == 0 { Ok(value) } else { Err(io::Error::last_os_error()) }
}

/// The kernel's measurements of a TCP connection.
#[derive(Clone, Copy, Default, Debug)]
pub struct TcpInfo {
    /// The payload of a full outgoing packet, in bytes.
    pub segment_size: u32,
    /// The shortest round trip of the last five minutes (`net.ipv4.tcp_min_rtt_wlen`), if there was one.
    pub round_trip: Option<Duration>,
    /// The smoothed round trip. It includes the up to 40 ms for which the peer delays its acknowledgements.
    pub smoothed_round_trip: Duration,
    /// The total time with undelivered data, except while the peer had no room for more.
    pub transfer_time: Duration,
    /// The number of packets that wait for an acknowledgement.
    pub unacknowledged: u32,
    /// The number of packets with data that were sent. This counter and the following ones wrap around.
    pub sent: u32,
    /// The number of retransmissions.
    pub retransmitted: u32,
    /// The number of retransmissions that the peer has reported as duplicates (RFC 2883).
    pub duplicates: u32,
}

/// Returns the state of a connected TCP socket.
pub fn tcp_info(socket: &impl AsFd) -> io::Result<TcpInfo> {
    // The offsets of the fields of `struct tcp_info` in `linux/tcp.h`, in words. glibc's definition lacks the later ones.
    const SND_MSS: usize = 4;
    const UNACKED: usize = 6;
    const RTT: usize = 17;
    const TOTAL_RETRANS: usize = 25;
    const MIN_RTT: usize = 37;
    const DATA_SEGS_OUT: usize = 39;
    const BUSY_TIME: usize = 42;
    const RWND_LIMITED: usize = 44;
    const DSACK_DUPS: usize = 54;
    // SAFETY: the value consists of integers.
    let info = unsafe { socket_option(socket, libc::IPPROTO_TCP, libc::TCP_INFO, [0_u32; DSACK_DUPS + 1]) }?;
    let wide = |at: usize| {
        u64::from_ne_bytes(std::array::from_fn(|byte| info[at + byte / 4].to_ne_bytes()[byte % 4]))
    };
    Ok(TcpInfo {
        segment_size: info[SND_MSS],
        round_trip: (info[MIN_RTT] != u32::MAX).then(|| Duration::from_micros(info[MIN_RTT].into())),
        smoothed_round_trip: Duration::from_micros(info[RTT].into()),
        transfer_time: Duration::from_micros(wide(BUSY_TIME).saturating_sub(wide(RWND_LIMITED))),
        unacknowledged: info[UNACKED],
        sent: info[DATA_SEGS_OUT],
        retransmitted: info[TOTAL_RETRANS],
        duplicates: info[DSACK_DUPS],
    })
}

/// Limits the payload of the packets in both directions of a TCP connection. Call it before connecting.
pub fn limit_segment_size(socket: &impl AsFd, bytes: u16) -> io::Result<()> {
    set_socket_option(socket, libc::IPPROTO_TCP, libc::TCP_MAXSEG, bytes.into())
}

/// Returns the MTU of the route that a connected socket uses, in bytes.
pub fn path_mtu(socket: &impl AsFd, is_ipv6: bool) -> io::Result<u32> {
    let (level, option) =
        if is_ipv6 { (libc::IPPROTO_IPV6, libc::IPV6_MTU) } else { (libc::IPPROTO_IP, libc::IP_MTU) };
    // SAFETY: the value is an integer.
    unsafe { socket_option(socket, level, option, 0_u32) }
}

/// Returns the process id and user id of the peer of a Unix socket. The process id is 0 if the peer is outside this
/// process's pid namespace.
pub fn peer_credentials(socket: &impl AsFd) -> io::Result<(u32, u32)> {
    // SAFETY: `ucred` consists of integers.
    let peer = unsafe {
        socket_option(socket, libc::SOL_SOCKET, libc::SO_PEERCRED, libc::ucred { pid: 0, uid: 0, gid: 0 })
    }?;
    Ok((peer.pid.cast_unsigned(), peer.uid))
}

/// Returns the inode number of a pidfd for the peer of a Unix socket. This needs Linux 6.5.
pub fn peer_pidfd_inode(socket: &impl AsFd) -> io::Result<u64> {
    // SAFETY: the value is an integer.
    let fd: libc::c_int = unsafe { socket_option(socket, libc::SOL_SOCKET, libc::SO_PEERPIDFD, -1) }?;
    // SAFETY: the kernel has just created the descriptor, and it has no other owner.
    Ok(unsafe { File::from_raw_fd(fd) }.metadata()?.ino())
}

/// Returns the size of a block device in bytes.
pub fn device_size(file: &File) -> io::Result<u64> {
    /// `_IOR(0x12, 114, size_t)` from `linux/fs.h`.
    const BLKGETSIZE64: libc::c_ulong = 0x8008_1272;
    let mut size = 0_u64;
    // SAFETY: this request writes one `u64` through the pointer, which refers to a local `u64`.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), BLKGETSIZE64, &raw mut size) };
    if result == 0 { Ok(size) } else { Err(io::Error::last_os_error()) }
}

/// Discards `len` bytes of a block device, starting at byte `offset`.
pub fn discard(device: &File, offset: u64, len: u64) -> io::Result<()> {
    /// `_IO(0x12, 119)` from `linux/fs.h`.
    const BLKDISCARD: libc::c_ulong = 0x1277;
    let range = [offset, len];
    // SAFETY: this request reads two `u64`s through the pointer, which refers to a local array of two.
    let result = unsafe { libc::ioctl(device.as_raw_fd(), BLKDISCARD, range.as_ptr()) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Deallocates `len` bytes of a file, starting at byte `offset`. The file keeps its size.
pub fn punch_hole(file: &File, offset: u64, len: u64) -> io::Result<()> {
    let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    // SAFETY: the call takes no pointers, and the borrow keeps the descriptor open.
    let result = unsafe { libc::fallocate(file.as_raw_fd(), mode, offset.cast_signed(), len.cast_signed()) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Returns whether the file is on a FUSE file system.
pub fn is_on_fuse(file: &File) -> io::Result<bool> {
    // SAFETY: `statfs` is plain data, for which all zeroes is a valid value.
    let mut stats: libc::statfs = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer refers to a local `statfs` that is valid for writes.
    let result = unsafe { libc::fstatfs(file.as_raw_fd(), &raw mut stats) };
    if result == 0 { Ok(stats.f_type == libc::FUSE_SUPER_MAGIC) } else { Err(io::Error::last_os_error()) }
}

/// Splits a device number into its major and minor number.
#[must_use]
pub fn device_numbers(rdev: u64) -> (u32, u32) {
    (libc::major(rdev), libc::minor(rdev))
}

/// Raises the soft limit on open files to the hard limit. Failures are ignored.
pub fn raise_limits() {
    let mut files = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: both pointers refer to a local `rlimit` that is valid for reads and writes.
    unsafe {
        if libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut files) == 0 {
            files.rlim_cur = files.rlim_max;
            libc::setrlimit(libc::RLIMIT_NOFILE, &raw const files);
        }
    }
}

/// Returns the soft limit on open files (`RLIMIT_NOFILE`).
#[must_use]
pub fn descriptors() -> u64 {
    let mut files = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the pointer refers to a local `rlimit` that is valid for writes.
    let result = unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut files) };
    assert_eq!(result, 0, "RLIMIT_NOFILE can be read");
    files.rlim_cur
}

/// Flushes the log and exits, without running destructors or exit handlers.
pub fn exit_now(code: i32) -> ! {
    os::logging::flush();
    // SAFETY: `_exit` has no preconditions and does not return. The kernel finishes any I/O in flight.
    unsafe { libc::_exit(code) }
}

/// Allocates disk space for the first `size` bytes of a file.
pub fn allocate(file: &File, size: u64) -> io::Result<()> {
    let len = libc::off_t::try_from(size).map_err(|e| io::Error::new(io::ErrorKind::InvalidInput, e))?;
    // SAFETY: the call takes no pointers, and the borrow keeps the descriptor open.
    let result = unsafe { libc::posix_fallocate(file.as_raw_fd(), 0, len) };
    if result == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(result)) }
}
