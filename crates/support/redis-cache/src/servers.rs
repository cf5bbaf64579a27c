//! One thread's connections to the servers, each with a circuit breaker.
//!
//! After a failure, a server is left alone for a pause that doubles with each further failure. Its entries count as
//! misses meanwhile, so a dead server delays only one lookup per pause.

use super::connection::Connection;
use super::seal::{self, Sealer};
use super::{Settings, Values};
use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use redis::Pipeline;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

const PAUSES: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_secs(1))
    .with_max_delay(Duration::from_secs(30))
    .without_max_times();
/// No reader waits for a store, so it may take longer than a lookup.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);

struct Server {
    host: String,
    password: String,
    connection: Option<Connection>,
    /// The end of the latest pause and the lengths of the next ones, unless an exchange has succeeded since.
    pause: Option<(Instant, ExponentialBackoff)>,
    errors: Arc<AtomicU64>,
}

impl Server {
    fn is_paused(&self) -> bool {
        self.pause.as_ref().is_some_and(|(end, _)| Instant::now() < *end)
    }

    /// Sends a batch of commands and lets `receive` take the replies, unless the batch is empty.
    fn exchange(
        &mut self,
        batch: &Pipeline,
        timeout: Duration,
        receive: impl FnOnce(&mut Connection) -> io::Result<()>,
    ) {
        if batch.is_empty() {
            return;
        }
        let deadline = Instant::now() + timeout;
        let open = || Connection::open(&self.host, &self.password, deadline);
        let result = self.connection.take().map_or_else(open, Ok).and_then(|mut connection| {
            connection.send(batch, deadline)?;
            receive(&mut connection).map(|()| connection)
        });
        match result {
            Ok(connection) => {
                if self.pause.take().is_some() {
                    tracing::info!(server = self.host, "the Redis server works again");
                }
                self.connection = Some(connection);
            }
            Err(error) => {
                if self.pause.is_none() {
                    tracing::warn!(server = self.host, %error, "the read cache continues without a Redis server");
                }
                let mut pauses = self.pause.take().map_or_else(|| PAUSES.build(), |(_, pauses)| pauses);
                self.pause = pauses.next().map(|length| (Instant::now() + length, pauses));
                self.errors.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

pub(super) struct Servers {
    all: Vec<Server>,
    sealer: Sealer,
    settings: Settings,
}

impl Servers {
    pub fn new(settings: &Settings, errors: Arc<AtomicU64>) -> Servers {
        let server = |host: &String| Server {
            host: host.clone(),
            password: settings.password.clone(),
            connection: None,
            pause: None,
            errors: errors.clone(),
        };
        let all = settings.hosts.iter().map(server).collect();
        Servers { all, sealer: Sealer::new(&settings.key), settings: settings.clone() }
    }

    /// Returns the authentic values that the servers have for `names`.
    pub fn get(&mut self, names: &[Vec<u8>]) -> Values {
        let mut batches = vec![(Pipeline::new(), Vec::new()); self.all.len()];
        for (position, name) in names.iter().enumerate() {
            let address = self.sealer.address(name, self.all.len());
            if !self.all[address.server].is_paused() {
                let (batch, positions) = &mut batches[address.server];
                batch.get(address.key);
                positions.push(position);
            }
        }
        let mut values = vec![None; names.len()];
        for (server, (batch, positions)) in self.all.iter_mut().zip(batches) {
            server.exchange(&batch, self.settings.timeout, |connection| {
                for position in positions {
                    if let Some(sealed) = connection.receive(self.settings.value_max + seal::OVERHEAD)? {
                        let value = self.sealer.open(&names[position], sealed);
                        values[position] =
                            Some(value.ok_or_else(|| io::Error::other("an entry is not authentic"))?);
                    }
                }
                Ok(())
            });
        }
        values
    }

    /// Stores pairs of a name and its value on the servers that work.
    pub fn put(&mut self, entries: Vec<(Vec<u8>, Vec<u8>)>) {
        let ttl_ms = self.settings.ttl.as_millis().try_into().unwrap_or(u64::MAX);
        let mut batches = vec![Pipeline::new(); self.all.len()];
        for (name, value) in entries.into_iter().filter(|(_, value)| value.len() <= self.settings.value_max) {
            let address = self.sealer.address(&name, self.all.len());
            if !self.all[address.server].is_paused()
                && let Some(sealed) = self.sealer.seal(&name, value)
            {
                batches[address.server].pset_ex(address.key, sealed, ttl_ms);
            }
        }
        for (server, batch) in self.all.iter_mut().zip(batches) {
            server.exchange(&batch, STORE_TIMEOUT, |connection| {
                (0..batch.len()).try_for_each(|_| connection.receive(0))
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};

    const KEY: [u8; 32] = [9; 32];

    /// Looks up the name `a` on a server that runs `serve`. Returns the value, and the client.
    fn look_up(timeout: Duration, serve: impl FnOnce(&mut TcpStream) + Send) -> (Option<Vec<u8>>, Servers) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let hosts = vec![listener.local_addr().unwrap().to_string()];
        let settings =
            Settings { hosts, password: String::new(), key: KEY, ttl: timeout, timeout, value_max: 100 };
        let mut servers = Servers::new(&settings, Arc::default());
        std::thread::scope(|scope| {
            // The thread returns its socket, so that the connection stays open until the lookup has ended.
            let server = scope.spawn(|| {
                let mut socket = listener.accept().unwrap().0;
                serve(&mut socket);
                socket
            });
            let value = servers.get(&[b"a".to_vec()]).remove(0);
            server.join().unwrap();
            (value, servers)
        })
    }

    fn reply_with(name: &[u8]) -> Vec<u8> {
        let sealed = Sealer::new(&KEY).seal(name, b"value".to_vec()).unwrap();
        [format!("${}\r\n", sealed.len()).as_bytes(), &sealed, b"\r\n"].concat()
    }

    #[test]
    fn only_an_authentic_value_is_returned_and_any_other_reply_opens_the_breaker() {
        let outcome = |reply: &[u8]| {
            let (value, servers) = look_up(Duration::from_secs(60), |socket| drop(socket.write_all(reply)));
            (value, servers.all[0].pause.is_some())
        };
        assert_eq!(outcome(&reply_with(b"a")), (Some(b"value".to_vec()), false));
        assert_eq!(outcome(b"$-1\r\n"), (None, false));
        let swapped = reply_with(b"b");
        let endless_line = vec![b'+'; 1000];
        let endless_value = [b"$99999999999\r\n", &endless_line[..]].concat();
        let endless_array = b"*1\r\n".repeat(1000);
        let lies: [&[u8]; 7] = [
            &swapped,
            &endless_line,
            b"$3\r\nabc\r\n",
            &endless_value,
            b"$x\r\n",
            &endless_array,
            b"-OOM\r\n",
        ];
        for reply in lies {
            assert_eq!(outcome(reply), (None, true), "{}", String::from_utf8_lossy(reply));
        }
    }

    #[test]
    fn a_server_that_trickles_times_out_and_is_then_left_alone() {
        let (value, mut servers) = look_up(Duration::from_millis(200), |socket| {
            for byte in reply_with(b"a") {
                std::thread::sleep(Duration::from_millis(20));
                drop(socket.write_all(&[byte]));
            }
        });
        assert_eq!(value, None);
        let errors = servers.all[0].errors.clone();
        servers.all[0].pause = Some((Instant::now() + Duration::from_secs(3600), PAUSES.build()));
        servers.get(&[b"a".to_vec()]);
        servers.put(vec![(b"a".to_vec(), vec![1])]);
        assert_eq!(errors.load(Ordering::Relaxed), 1);
    }
}
