//! A connection to a Redis server, with the small part of the [protocol] that `AUTH`, `GET` and `SET` need.
//!
//! General client libraries accept replies of any size and depth, and time out each system call rather than the whole
//! exchange. A malicious server could then exhaust the memory, or hold a lookup forever by sending a byte at a time.
//!
//! [protocol]: https://redis.io/docs/latest/develop/reference/protocol-spec/

use std::io::{self, BufRead, BufReader, Read, Write};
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

/// Appends a command to a batch.
pub(crate) fn encode(batch: &mut Vec<u8>, words: &[&[u8]]) {
    batch.extend_from_slice(format!("*{}\r\n", words.len()).as_bytes());
    for word in words {
        batch.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        batch.extend_from_slice(word);
        batch.extend_from_slice(b"\r\n");
    }
}

/// A connection. It must be dropped after any error, because the replies may no longer match the commands.
pub(crate) struct Connection(BufReader<Socket>);

impl Connection {
    /// Connects to `host:port`, and authenticates if there is a password.
    pub fn open(host: &str, password: &str, deadline: Instant) -> io::Result<Connection> {
        let mut connected = Err(io::Error::other("the host name has no address"));
        for address in host.to_socket_addrs()? {
            connected = connected.or_else(|_| TcpStream::connect_timeout(&address, remaining(deadline)?));
        }
        let stream = connected?;
        stream.set_nodelay(true)?;
        let mut connection = Connection(BufReader::new(Socket { stream, deadline }));
        if !password.is_empty() {
            let mut command = Vec::new();
            encode(&mut command, &[b"AUTH", password.as_bytes()]);
            connection.send(&command, deadline)?;
            connection.receive_ok()?;
        }
        Ok(connection)
    }

    /// Sends a batch of commands. Their replies must also be received before `deadline`.
    pub fn send(&mut self, batch: &[u8], deadline: Instant) -> io::Result<()> {
        self.0.get_mut().deadline = deadline;
        self.0.get_mut().write_all(batch)
    }

    /// Receives the reply to `AUTH` or `SET`.
    pub fn receive_ok(&mut self) -> io::Result<()> {
        let line = self.receive_line()?;
        if line == "+OK" { Ok(()) } else { Err(unexpected(&line)) }
    }

    /// Receives the reply to `GET`. Fails if the value is longer than `length_max` bytes.
    pub fn receive_value(&mut self, length_max: usize) -> io::Result<Option<Vec<u8>>> {
        let line = self.receive_line()?;
        if line == "$-1" {
            return Ok(None);
        }
        let length = line.strip_prefix('$').and_then(|digits| digits.parse::<usize>().ok());
        let length = length.filter(|length| *length <= length_max).ok_or_else(|| unexpected(&line))?;
        // The value is followed by a line end.
        let mut value = vec![0; length + 2];
        self.0.read_exact(&mut value)?;
        value.truncate(length);
        Ok(Some(value))
    }

    fn receive_line(&mut self) -> io::Result<String> {
        let mut line = Vec::new();
        if self.0.by_ref().take(LINE_MAX).read_until(b'\n', &mut line)? == 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the server has closed the connection"));
        }
        let line = String::from_utf8_lossy(&line);
        line.strip_suffix("\r\n").map(str::to_owned).ok_or_else(|| unexpected(&line))
    }
}

fn unexpected(line: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("unexpected reply {line:?}"))
}
