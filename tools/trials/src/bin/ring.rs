//! Compares the CPU time per write of a bare io_uring and of tokio-uring.
//!
//! The workload is random 4 KiB `O_DIRECT` writes from one thread. `TRIAL_DIR` selects the directory to test
//! in.

use io_uring::{IoUring, opcode, types};
use std::alloc::{Layout, alloc_zeroed};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;
use tokio_uring::buf::IoBuf;

const BLOCK: usize = 4096;
const SIZE: u64 = 256 << 20;
const WRITES: u64 = 60_000;
const ROUNDS: usize = 5;

/// An aligned block of memory that is never freed.
struct Page(*mut u8);

impl Page {
    fn new() -> Page {
        let layout = Layout::from_size_align(BLOCK, BLOCK).expect("the block size is a power of two");
        // SAFETY: the layout is not empty.
        Page(unsafe { alloc_zeroed(layout) })
    }
}

// SAFETY: the memory is never moved or freed, and all of it is initialized.
unsafe impl IoBuf for Page {
    fn stable_ptr(&self) -> *const u8 {
        self.0
    }
    fn bytes_init(&self) -> usize {
        BLOCK
    }
    fn bytes_total(&self) -> usize {
        BLOCK
    }
}

/// Returns the user and system CPU time that the process has used.
fn cpu() -> Duration {
    // SAFETY: `rusage` holds only integers, so zeroes are a valid value, and the pointer is valid for the
    // call.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_SELF, &raw mut usage);
        usage
    };
    let span = |t: libc::timeval| Duration::from_micros(t.tv_sec as u64 * 1_000_000 + t.tv_usec as u64);
    span(usage.ru_utime) + span(usage.ru_stime)
}

/// Returns the offset of write `i`. The multiplication scatters consecutive writes over the file.
fn offset(i: u64) -> u64 {
    i.wrapping_mul(0x9e37_79b9_7f4a_7c15) % (SIZE / BLOCK as u64) * BLOCK as u64
}

fn bare(path: &Path, depth: u64) -> io::Result<()> {
    let file = std::fs::OpenOptions::new().write(true).custom_flags(libc::O_DIRECT).open(path)?;
    let mut ring: IoUring = IoUring::builder().setup_single_issuer().setup_defer_taskrun().build(256)?;
    let page = Page::new();
    let (mut begun, mut done) = (0, 0);
    while done < WRITES {
        while begun < WRITES && begun - done < depth {
            let write = opcode::Write::new(types::Fd(file.as_raw_fd()), page.0, BLOCK as u32);
            let entry = write.offset(offset(begun)).build();
            // SAFETY: the page and the file outlive the loop, which waits for every write.
            unsafe { ring.submission().push(&entry).expect("the queue is longer than the depth") };
            begun += 1;
        }
        ring.submit_and_wait(1)?;
        for completion in ring.completion() {
            assert_eq!(completion.result(), BLOCK as i32);
            done += 1;
        }
    }
    Ok(())
}

fn with_tokio(path: &Path, depth: u64) -> io::Result<()> {
    tokio_uring::start(async {
        let mut options = tokio_uring::fs::OpenOptions::new();
        let file = std::rc::Rc::new(options.write(true).custom_flags(libc::O_DIRECT).open(path).await?);
        let lanes: Vec<_> = (0..depth)
            .map(|lane| {
                let file = file.clone();
                tokio_uring::spawn(async move {
                    let mut page = Page::new();
                    for i in (lane..WRITES).step_by(depth as usize) {
                        let (result, back) = file.write_at(page, offset(i)).submit().await;
                        assert_eq!(result.expect("write failed"), BLOCK);
                        page = back;
                    }
                })
            })
            .collect();
        for lane in lanes {
            lane.await.expect("a writer task panicked");
        }
        Ok(())
    })
}

fn main() -> io::Result<()> {
    let file = tempfile::NamedTempFile::new_in(std::env::var_os("TRIAL_DIR").unwrap_or("/var/tmp".into()))?;
    let zeroes = vec![0; 1 << 20];
    for i in 0..SIZE >> 20 {
        std::os::unix::fs::FileExt::write_all_at(file.as_file(), &zeroes, i << 20)?;
    }
    file.as_file().sync_all()?;
    for depth in [1, 32, 128] {
        let mut spent = [Vec::new(), Vec::new()];
        for _ in 0..ROUNDS {
            for (which, run) in [bare, with_tokio].into_iter().enumerate() {
                let before = cpu();
                run(file.path(), depth)?;
                spent[which].push((cpu() - before).as_secs_f64() * 1e6 / WRITES as f64);
            }
        }
        let [bare, tokio] = spent.map(|mut all| {
            all.sort_by(f64::total_cmp);
            all[ROUNDS / 2]
        });
        println!("depth {depth:3}: bare ring {bare:.2} us of CPU per write, tokio-uring {tokio:.2} us");
    }
    Ok(())
}
