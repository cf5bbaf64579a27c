//! A connection to a Redis server. The crate `redis` speaks the protocol over a socket that this module bounds.
//!
//! The library's own connections accept replies of any size, and time out each system call rather than the whole
//! exchange. A malicious server could then exhaust the memory, or hold a lookup forever by sending a byte at a time.

use redis::{FromRedisValue, Parser, Pipeline};
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

/// The longest line of a reply in bytes. Only error messages come near it.
const LINE_MAX: u64 = 256;

/// A socket on which all operations fail after a deadline.
struct Socket {
    stream: TcpStream,
    deadline: Instant,
}

fn remaining(deadline: Instant) -> io::Result<Duration> {
    let remaining = deadline.saturating_duration_since(Instant::now());
    if remaining.is_zero() { Err(io::ErrorKind::TimedOut.into()) } else { Ok(remaining) }
}

/// Linux reports the timeout of a socket as `EAGAIN`, whose message would mislead.
fn name_timeout(error: io::Error) -> io::Error {
    if error.kind() == io::ErrorKind::WouldBlock { io::ErrorKind::TimedOut.into() } else { error }
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.set_read_timeout(Some(remaining(self.deadline)?))?;
        self.stream.read(buffer).map_err(name_timeout)
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.set_write_timeout(Some(remaining(self.deadline)?))?;
        self.stream.write(bytes).map_err(name_timeout)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A connection. It must be dropped after any error, because the replies may no longer match the commands.
pub(super) struct Connection {
    socket: Socket,
    parser: Parser,
}

impl Connection {
    /// Connects to `host:port`, and authenticates if there is a password.
    pub fn open(host: &str, password: &str, deadline: Instant) -> io::Result<Connection> {
        let mut connected = Err(io::Error::other("the host name has no address"));
        for address in host.to_socket_addrs()? {
            connected = connected.or_else(|_| TcpStream::connect_timeout(&address, remaining(deadline)?));
        }
        let stream = connected?;
        stream.set_nodelay(true)?;
        let mut connection = Connection { socket: Socket { stream, deadline }, parser: Parser::new() };
        if !password.is_empty() {
            connection.send(redis::pipe().cmd("AUTH").arg(password), deadline)?;
            connection.receive::<()>(0)?;
        }
        Ok(connection)
    }

    /// Sends a batch of commands. Their replies must also be received before `deadline`.
    pub fn send(&mut self, batch: &Pipeline, deadline: Instant) -> io::Result<()> {
        self.socket.deadline = deadline;
        self.socket.write_all(&batch.get_packed_pipeline())
    }

    /// Receives a reply, and reads at most one line and `length_max` bytes of a value for it.
    pub fn receive<T: FromRedisValue>(&mut self, length_max: usize) -> io::Result<T> {
        let reply = self.parser.parse_value((&mut self.socket).take(LINE_MAX + length_max as u64));
        // An error may quote the whole reply.
        let excerpt = |error: redis::RedisError| io::Error::other(format!("{:.200}", error.to_string()));
        reply.and_then(|reply| Ok(redis::from_redis_value(reply.extract_error()?)?)).map_err(excerpt)
    }
}
