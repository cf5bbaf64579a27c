//! Tests of the ring against real `O_DIRECT` files and sockets, including cancellation and teardown.

use super::*;
use proto::limits::BLOCK;
use std::fs::OpenOptions;
use std::io::{Read, Write};
use std::os::fd::{AsFd, FromRawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;

fn new_ring() -> Ring<u32> {
    Ring::new().expect("io_uring is available")
}

fn drive(dir: &Path, blocks: u64) -> OwnedFd {
    let f = OpenOptions::new()
        .read(true)
        .write(true)
        .create_new(true)
        .custom_flags(libc::O_DIRECT)
        .open(dir.join("drive"))
        .unwrap();
    f.set_len(blocks * BLOCK as u64).unwrap();
    f.into()
}

fn next(ring: &mut Ring<u32>) -> Completion<u32> {
    loop {
        if let Some(d) = ring.completion() {
            return d;
        }
        ring.submit_and_wait(Some(Span::secs(10))).unwrap();
    }
}

fn pattern(blocks: usize, seed: u8) -> Payload {
    let bytes: Vec<u8> =
        (0..blocks * BLOCK).map(|i| seed.wrapping_add(u8::try_from(i / 7 % 251).unwrap())).collect();
    Payload::copy_of(&bytes)
}

#[test]
fn a_vectored_write_reads_back_from_the_media() {
    let dir = tempfile::tempdir().unwrap();
    let mut ring = new_ring();
    let fd = ring.add(drive(dir.path(), 64));
    let pieces = vec![pattern(1, 1), pattern(16, 2), pattern(3, 3).slice(1, 2)];
    let want: Vec<u8> = pieces.iter().flat_map(|p| p.bytes().to_vec()).collect();
    ring.write(fd, 8 * BLOCK as u64, pieces, 1);
    assert!(matches!(next(&mut ring), Completion { tag: 1, outcome: Outcome::Written(Ok(())) }));
    ring.flush(fd, 2);
    assert!(matches!(next(&mut ring), Completion { tag: 2, outcome: Outcome::Flushed(Ok(())) }));
    ring.read(fd, 8 * BLOCK as u64, 19, 3);
    let Completion { tag: 3, outcome: Outcome::Read(Ok(buf)) } = next(&mut ring) else {
        panic!("the read failed")
    };
    assert_eq!(buf.bytes(), want);
    assert_eq!(ring.in_flight(), 0);
}

#[test]
fn adjacent_writes_share_a_submission_and_its_result() {
    let dir = tempfile::tempdir().unwrap();
    let mut ring = new_ring();
    let fd = ring.add(drive(dir.path(), 64));
    let read_only = ring.add(std::fs::File::open(dir.path().join("drive")).unwrap().into());
    for (tag, (fd, block)) in
        (0..).zip([(fd, 0), (fd, 2), (fd, 4), (fd, 8), (read_only, 10), (read_only, 12)])
    {
        ring.write(fd, u64::from(block) * BLOCK as u64, [pattern(2, block)].into(), tag);
    }
    assert_eq!(ring.in_flight(), 3);
    let mut results = [None; 6];
    for _ in 0..6 {
        let Completion { tag, outcome: Outcome::Written(result) } = next(&mut ring) else {
            panic!("not a write")
        };
        results[tag as usize] = Some(result);
    }
    assert_eq!(results, [0, 0, 0, 0, 1, 1].map(|fails| Some([Ok(()), Err(libc::EBADF)][fails])));
    let file = std::fs::read(dir.path().join("drive")).unwrap();
    for block in [0, 2, 4, 8] {
        assert!(file[usize::from(block) * BLOCK..][..2 * BLOCK] == *pattern(2, block).bytes());
    }
}

/// With the sparse test setting, zeroes use no disk space and read back as zeroes. Other data is unaffected.
#[test]
fn sparse_mode_turns_zero_writes_into_holes() {
    use std::os::unix::fs::MetadataExt;
    let dir = tempfile::tempdir().unwrap();
    let mut ring = new_ring();
    ring.sparse = true;
    let fd = ring.add(drive(dir.path(), 64));
    let used = || std::fs::metadata(dir.path().join("drive")).unwrap().blocks() * 512;
    for (i, piece) in [pattern(32, 1), PageBuf::zeroed(16).freeze()].into_iter().enumerate() {
        ring.write(fd, 8 * BLOCK as u64, [piece].into(), 1);
        assert!(matches!(next(&mut ring).outcome, Outcome::Written(Ok(()))), "{i}");
    }
    ring.flush(fd, 2);
    next(&mut ring);
    assert_eq!(used(), 16 * BLOCK as u64);
    ring.read(fd, 8 * BLOCK as u64, 32, 3);
    let Completion { outcome: Outcome::Read(Ok(buf)), .. } = next(&mut ring) else {
        panic!("the read failed")
    };
    assert!(buf.bytes()[..16 * BLOCK].iter().all(|b| *b == 0));
    assert_eq!(buf.bytes()[16 * BLOCK..], pattern(32, 1).bytes()[16 * BLOCK..]);
}

#[test]
fn read_past_the_end_fails_and_read_within_succeeds() {
    let dir = tempfile::tempdir().unwrap();
    let mut ring = new_ring();
    let fd = ring.add(drive(dir.path(), 4));
    ring.read(fd, 2 * BLOCK as u64, 4, 1);
    let Completion { outcome: Outcome::Read(Err(errno)), .. } = next(&mut ring) else {
        panic!("the read must fail")
    };
    assert_eq!(errno, libc::EIO);
    ring.read(fd, 0, 4, 2);
    assert!(matches!(next(&mut ring).outcome, Outcome::Read(Ok(_))));
}

#[test]
fn more_operations_than_the_queue_holds_all_complete() {
    let dir = tempfile::tempdir().unwrap();
    let mut ring = new_ring();
    let fd = ring.add(drive(dir.path(), 2048));
    // In this order, the writes are not combined.
    for i in (0..2000_u32).rev() {
        ring.write(fd, u64::from(i) * BLOCK as u64, [pattern(1, u8::try_from(i % 200).unwrap())].into(), i);
    }
    let mut seen = vec![false; 2000];
    for _ in 0..2000 {
        let d = next(&mut ring);
        assert!(matches!(d.outcome, Outcome::Written(Ok(()))));
        assert!(!std::mem::replace(&mut seen[d.tag as usize], true), "each operation completes once");
    }
    ring.read(fd, 1234 * BLOCK as u64, 1, 0);
    let Completion { outcome: Outcome::Read(Ok(b)), .. } = next(&mut ring) else { panic!("the read failed") };
    assert_eq!(b.bytes(), pattern(1, 34).bytes());
}

#[test]
fn send_larger_than_the_socket_buffer_arrives_intact() {
    let (a, mut b) = UnixStream::pair().unwrap();
    let mut ring = new_ring();
    let fd = ring.add(a.into());
    let mut out = Outgoing::default();
    let mut want = Vec::new();
    for i in 0..40_u8 {
        let p = pattern(32, i);
        want.extend_from_slice(&[i; 28]);
        want.extend_from_slice(&p.bytes()[100..100_100]);
        out.push(vec![i; 28]);
        out.payload(p, 100, 100_000);
    }
    let len = want.len();
    let reader = std::thread::spawn(move || {
        let mut got = vec![0; len];
        let mut at = 0;
        while at < len {
            std::thread::sleep(Duration::from_micros(200));
            let end = (at + 30_000).min(len);
            at += b.read(&mut got[at..end]).unwrap();
        }
        (got, b)
    });
    assert!(matches!(ring.send(fd, out, 9), Sent::InFlight), "the data exceeds the socket buffer");
    assert!(matches!(next(&mut ring), Completion { tag: 9, outcome: Outcome::Sent(Ok(()), _) }));
    let (got, _b) = reader.join().unwrap();
    assert!(got == want);
}

#[test]
fn send_to_a_closed_peer_fails_without_sigpipe() {
    let (a, b) = UnixStream::pair().unwrap();
    let mut ring = new_ring();
    let fd = ring.add(a.into());
    drop(b);
    let mut out = Outgoing::default();
    out.push(vec![1; 1000]);
    assert!(matches!(ring.send(fd, out, 1), Sent::Finished(Err(libc::EPIPE), _)));
    ring.recv(fd, vec![0; 100], 2);
    assert!(matches!(next(&mut ring).outcome, Outcome::Received(Ok(0), _)));
}

#[test]
fn echo_over_tcp_with_both_ends_on_the_same_ring() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let mut ring = new_ring();
    let l = ring.add(listener.into());
    ring.accept(l, 1);
    let client = ring.add(std::net::TcpStream::connect(address).unwrap().into());
    let Outcome::Accepted(accepted) = next(&mut ring).outcome else { panic!("nothing else is in flight") };
    let server = ring.add(accepted.unwrap());
    let mut out = Outgoing::default();
    out.push(b"hello".to_vec());
    let Sent::Finished(Ok(()), back) = ring.send(client, out, 3) else {
        panic!("a small send finishes immediately")
    };
    assert_eq!(back.into_buffers().count(), 1, "the buffer is returned");
    ring.recv(server, vec![0; 64], 4);
    let mut got = Vec::new();
    while got.is_empty() {
        if let Outcome::Received(n, buf) = next(&mut ring).outcome {
            got = buf[..n.unwrap()].to_vec();
        }
    }
    assert_eq!(got, b"hello");
}

#[test]
fn close_returns_buffers_and_then_closes_the_descriptor() {
    let (a, mut b) = UnixStream::pair().unwrap();
    let mut ring = new_ring();
    let fd = ring.add(a.into());
    ring.recv(fd, vec![0; 100], 1);
    ring.submit_and_wait(Some(Span(0))).unwrap();
    ring.close(fd);
    let Completion { tag: 1, outcome: Outcome::Received(result, buf) } = next(&mut ring) else {
        panic!("expected the receive to complete")
    };
    assert!(matches!(result, Ok(0) | Err(libc::ECANCELED)));
    assert_eq!(buf.len(), 100);
    assert_eq!(b.read(&mut [0; 8]).unwrap(), 0, "the peer sees the end of the stream");
    assert!(b.write(&[1]).is_err());
}

#[test]
#[should_panic(expected = "descriptor used after close")]
fn a_closed_descriptor_cannot_be_used() {
    let (a, _b) = UnixStream::pair().unwrap();
    let mut ring = new_ring();
    let fd = ring.add(a.as_fd().try_clone_to_owned().unwrap());
    ring.close(fd);
    ring.add(a.into());
    ring.recv(fd, vec![0; 1], 1);
}

#[test]
fn drop_completes_or_cancels_all_operations() {
    let dir = tempfile::tempdir().unwrap();
    let (a, mut b) = UnixStream::pair().unwrap();
    let (c, _d) = UnixStream::pair().unwrap();
    let mut ring = new_ring();
    let recv = ring.add(a.into());
    let send = ring.add(c.into());
    let file = ring.add(drive(dir.path(), 1024));
    ring.recv(recv, vec![0; 4096], 1);
    let mut out = Outgoing::default();
    out.push(vec![7; 64 << 20]);
    assert!(matches!(ring.send(send, out, 2), Sent::InFlight));
    for i in 0..64_u32 {
        ring.write(file, u64::from(i) * 16 * BLOCK as u64, [pattern(16, 5)].into(), 100 + i);
    }
    ring.submit_and_wait(Some(Span(0))).unwrap();
    let started = Instant::now();
    drop(ring);
    assert!(started.elapsed() < Duration::from_secs(5));
    assert!(b.write_all(&[1; 16]).is_err() || b.read(&mut [0; 1]).unwrap() == 0, "the socket is closed");
    // A write that had not started may have been cancelled, but none may still be running.
    let read = || std::fs::read(dir.path().join("drive")).unwrap();
    let before = read();
    for write in before.chunks(16 * BLOCK).take(64) {
        assert!(write == pattern(16, 5).bytes() || write.iter().all(|b| *b == 0));
    }
    std::thread::sleep(Duration::from_millis(50));
    assert!(before == read(), "nothing is written after the ring is dropped");
}

#[test]
fn idle_ring_sleeps_until_a_timeout_or_an_event() {
    let mut ring = new_ring();
    // SAFETY: the call takes no pointers, and its result is checked before use.
    let e = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) };
    assert!(e >= 0);
    // SAFETY: the descriptor was just created and has no other owner.
    let owned = unsafe { OwnedFd::from_raw_fd(e) };
    let mut other = std::fs::File::from(owned.try_clone().unwrap());
    let fd = ring.add(owned);
    ring.event(fd, 5);
    let started = Instant::now();
    ring.submit_and_wait(Some(Span::millis(50))).unwrap();
    assert!(started.elapsed() >= Duration::from_millis(50) && ring.completion().is_none());
    let enter_calls = ring.enter_calls;
    std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(50));
        other.write_all(&1_u64.to_ne_bytes()).unwrap();
    });
    ring.submit_and_wait(None).unwrap();
    assert!(matches!(ring.completion(), Some(Completion { tag: 5, outcome: Outcome::Event })));
    assert_eq!(ring.enter_calls, enter_calls + 1, "the wait took a single system call");
}

#[test]
fn setup_errors_name_their_cause_and_remedy() {
    use requirements::ring::{Restrictions, explain};
    let none = Restrictions { is_disabled: false, is_filtered: false };
    let disabled = Restrictions { is_disabled: true, ..none };
    let filtered = Restrictions { is_filtered: true, ..none };
    for (errno, restrictions, words) in [
        (libc::ENOSYS, none, "Linux 6.1 or newer with CONFIG_IO_URING"),
        (libc::ENOSYS, filtered, "seccomp=unconfined"),
        (libc::EPERM, filtered, "seccomp=unconfined"),
        (libc::EPERM, disabled, "sysctl kernel.io_uring_disabled=0"),
        (libc::EACCES, none, "SELinux"),
        (libc::EINVAL, filtered, "too old"),
        (libc::ENOMEM, filtered, "RLIMIT_MEMLOCK"),
        (libc::EMFILE, none, "Too many open files"),
    ] {
        let text = explain(&io::Error::from_raw_os_error(errno), restrictions).to_string();
        assert!(text.contains(words), "{errno}: {text}");
    }
}
