//! A vhost-user-blk client without a virtual machine, built on libblkio's `virtio-driver` crate.

use crate::fio::Stats;
use crate::{Cluster, Json};
use anyhow::{Context, Result, ensure};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::mm::{MapFlags, ProtFlags};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};
use virtio_driver::{VhostUser, VirtioBlkQueue, VirtioBlkTransport};

/// The size in bytes of the memory for data, and therefore of the longest request.
const BUFFER_BYTES: usize = 4 << 20;
const QUEUE_SIZE: u16 = 128;
/// The driver does not notice a lost connection, so a request that takes this long counts as failed.
const STALL_TIMEOUT: Timespec = Timespec { tv_sec: 60, tv_nsec: 0 };
const BLOCK: usize = 4096;

type Queue = VirtioBlkQueue<'static, usize>;

impl Cluster {
    /// Creates the vhost-user-blk socket of `volume` on `node`, and returns its path. Options may follow the name.
    pub fn attach(&self, node: &str, volume: &str) -> Result<String> {
        Ok(self.json(&format!("volume attach {volume} --vhost-user --host {node}"))?.string("socket")?.into())
    }
}

/// A connection with two queues, which blocking requests use in turn. Dropping it looks like a lost connection.
pub struct Client {
    /// The queues are in the transport's memory, so they must be dropped first.
    queues: Vec<Queue>,
    transport: Box<VirtioBlkTransport>,
    /// The memory for data. This process accesses it only through the file, and the mapping gives it an address.
    buffer: File,
    address: *mut u8,
    requests: usize,
}

impl Client {
    /// Connects to a socket and starts the queues.
    pub fn connect(socket: &str) -> Result<Client> {
        // Every feature below bit 33 that the device offers, except dirty logging.
        let features = ((1 << 33) - 1) & !(1 << 26);
        let transport =
            VhostUser::new(socket, features).with_context(|| format!("cannot connect to {socket}"))?;
        let mut transport: Box<VirtioBlkTransport> = Box::new(transport);
        let mut queues = Queue::setup_queues(transport.as_mut(), 2, QUEUE_SIZE)?;
        queues.iter_mut().for_each(|queue| queue.set_used_notif_enabled(true));
        let buffer = File::from(rustix::fs::memfd_create("guest", rustix::fs::MemfdFlags::CLOEXEC)?);
        buffer.set_len(BUFFER_BYTES as u64)?;
        let anywhere = std::ptr::null_mut();
        // SAFETY: the kernel chooses an unused address, and nothing dereferences it.
        let address = unsafe {
            rustix::mm::mmap(anywhere, BUFFER_BYTES, ProtFlags::empty(), MapFlags::SHARED, &buffer, 0)
        }?;
        transport.map_mem_region(address as usize, BUFFER_BYTES, buffer.as_raw_fd(), 0)?;
        Ok(Client { queues, transport, buffer, address: address.cast(), requests: 0 })
    }

    /// Returns the capacity in bytes.
    pub fn size(&self) -> Result<u64> {
        Ok(u64::from(self.transport.get_config()?.capacity) * 512)
    }

    /// Queues a request with `submit` and waits for it.
    ///
    /// # Errors
    ///
    /// A failed request is an [`io::Error`].
    pub fn call(&mut self, submit: impl FnOnce(&mut Queue) -> io::Result<()>) -> Result<()> {
        self.requests += 1;
        let index = self.requests % self.queues.len();
        submit(&mut self.queues[index])?;
        self.wait(index, &mut Vec::new())
    }

    /// Notifies the device if it wants that, and adds the contexts of at least one completed request to `completed`.
    fn wait(&mut self, index: usize, completed: &mut Vec<usize>) -> Result<()> {
        if self.queues[index].avail_notif_needed() {
            self.transport.get_submission_notifier(index).notify()?;
        }
        loop {
            for completion in self.queues[index].completions() {
                if completion.ret != 0 {
                    return Err(io::Error::from_raw_os_error(-completion.ret).into());
                }
                completed.push(completion.context);
            }
            if !completed.is_empty() {
                return Ok(());
            }
            let interrupt = self.transport.get_completion_fd(index);
            // SAFETY: `interrupt` keeps the descriptor open.
            let fd = unsafe { std::os::fd::BorrowedFd::borrow_raw(interrupt.as_raw_fd()) };
            let ready = rustix::event::poll(&mut [PollFd::new(&fd, PollFlags::IN)], Some(&STALL_TIMEOUT))?;
            ensure!(ready > 0, "a vhost-user request did not complete");
            interrupt.read()?;
        }
    }

    /// Queues a read or write of the `len` bytes at `start` in the buffer.
    fn transfer(
        address: *mut u8,
        queue: &mut Queue,
        write: bool,
        offset: u64,
        start: usize,
        len: usize,
    ) -> io::Result<()> {
        assert!(start + len <= BUFFER_BYTES, "the request exceeds the buffer");
        let address = address.wrapping_add(start);
        // SAFETY: the range is within the buffer, which outlives the queue and to which no reference exists.
        unsafe {
            if write {
                queue.write_raw(offset, address, len, start)
            } else {
                queue.read_raw(offset, address, len, start)
            }
        }
    }

    /// Reads `len` bytes at byte `offset`.
    pub fn read(&mut self, offset: u64, len: usize) -> Result<Vec<u8>> {
        let address = self.address;
        let mut data = vec![0xee; len];
        self.buffer.write_all_at(&data, 0)?;
        self.call(|queue| Client::transfer(address, queue, false, offset, 0, len))?;
        self.buffer.read_exact_at(&mut data, 0)?;
        Ok(data)
    }

    /// Writes `data` at byte `offset`.
    pub fn write(&mut self, offset: u64, data: &[u8]) -> Result<()> {
        let address = self.address;
        self.buffer.write_all_at(data, 0)?;
        self.call(|queue| Client::transfer(address, queue, true, offset, 0, data.len()))
    }

    /// Writes the same `data` at each of the byte `offsets`, with many requests in flight.
    pub fn write_each(&mut self, offsets: &[u64], data: &[u8]) -> Result<()> {
        self.buffer.write_all_at(data, 0)?;
        // A request takes three descriptors.
        for batch in offsets.chunks(usize::from(QUEUE_SIZE / 3)) {
            for offset in batch {
                Client::transfer(self.address, &mut self.queues[0], true, *offset, 0, data.len())?;
            }
            let mut in_flight = batch.len();
            while in_flight > 0 {
                let mut completed = Vec::new();
                self.wait(0, &mut completed)?;
                in_flight -= completed.len();
            }
        }
        Ok(())
    }

    /// Keeps `depth` random requests of 4 KiB in flight on one queue for `duration`, within the first `span` bytes. The
    /// result has no latencies.
    pub fn random_io(&mut self, write: bool, depth: usize, span: u64, duration: Duration) -> Result<Stats> {
        let mut random = 0x9e37_79b9_7f4a_7c15_u64;
        let mut next = || {
            // Knuth's linear congruential generator, of which only the high bits are good.
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            random >> 24
        };
        let noise = Vec::from_iter((0..depth * BLOCK).map(|_| next().to_le_bytes()[2]));
        self.buffer.write_all_at(&noise, 0)?;
        let mut free = Vec::from_iter((0..depth).map(|slot| slot * BLOCK));
        let start = Instant::now();
        let mut ios = 0;
        let mut in_flight = 0;
        loop {
            if start.elapsed() < duration {
                for buffer in &free {
                    let offset = next() % (span / BLOCK as u64) * BLOCK as u64;
                    Client::transfer(self.address, &mut self.queues[0], write, offset, *buffer, BLOCK)?;
                }
                in_flight += free.len();
            } else if in_flight == 0 {
                break;
            }
            free.clear();
            self.wait(0, &mut free)?;
            in_flight -= free.len();
            ios += free.len() as u64;
        }
        let runtime = start.elapsed();
        let iops = ios as f64 / runtime.as_secs_f64();
        Ok(Stats { ios, bytes: ios * BLOCK as u64, iops, runtime, ..Stats::default() })
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        // SAFETY: the mapping belongs to this client, and nothing dereferences it.
        let _ = unsafe { rustix::mm::munmap(self.address.cast(), BUFFER_BYTES) };
    }
}
