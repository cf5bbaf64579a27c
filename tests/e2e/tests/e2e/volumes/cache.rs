//! The read cache: twenty clones of a template whose only replica is on another node.
//!
//! The tests with Redis need `redis-server`. Run them with `cargo xtask verify --suite volumes --test cache`.

use crate::{MIB, random_bytes};
use anyhow::{Result, ensure};
use client::nbd_client::{Client, Settings};
use e2e::{Cluster, Host, Json, Process, Run, eventually, prerequisites, wait_until};
use std::ops::Range;

const SIZE: u64 = 8 * MIB;
/// The nodes that have ten clones each. The template is on `n1`.
const READERS: [&str; 2] = ["n2", "n3"];
/// The lengths of the guests' requests in bytes.
const REQUESTS: [u64; 4] = [16 << 10, 64 << 10, 128 << 10, 1 << 20];
const REDIS_PASSWORD: &str = "sesame";

/// The running cluster, and the guests of each node in [`READERS`].
struct Site {
    cluster: Cluster,
    template: Vec<u8>,
    guests: [Vec<Client>; 2],
}

impl Site {
    fn start() -> Result<Site> {
        // Each shard has a cache of its own, and the tests count the fetches of a node.
        let cluster = Host::shared()?.cluster(3).shards(1).start()?;
        let open = |node, volume: &str| -> Result<Client> {
            Ok(Client::connect(&cluster.uri(node, volume).parse()?, Settings::default())?)
        };
        cluster.create_volume("template", &format!("{SIZE} --copies 1 --near n1"))?;
        assert_eq!(cluster.replicas("template")?, ["n1"]);
        let template = random_bytes(SIZE.try_into()?);
        let mut writer = open("n1", "template")?;
        writer.write(0, &template)?;
        cluster.ctl("snapshot create template@a")?;
        writer.write(0, &[1; 4096])?;
        let mut guests = [Vec::new(), Vec::new()];
        for (node, guests) in READERS.into_iter().zip(&mut guests) {
            for clone in (0..10).map(|number| format!("{node}-{number}")) {
                cluster.ctl(&format!("volume clone template@a {clone}"))?;
                guests.push(open(node, &clone)?);
            }
        }
        let mut site = Site { cluster, template, guests };
        site.wait_until_caching()?;
        Ok(site)
    }

    fn metric(&self, reader: usize, name: &str) -> Result<u64> {
        self.cluster.plain_metric(READERS[reader], &format!("blockd_{name}"))
    }

    /// Waits until both nodes have their settings and have stored a block.
    fn wait_until_caching(&mut self) -> Result<()> {
        (0..READERS.len()).try_for_each(|reader| {
            wait_until("the cache is on", 60, || {
                self.guests[reader][0].read(SIZE - 4096, 4096)?;
                Ok(self.metric(reader, "cache_entries")? > 0)
            })
        })
    }

    /// Runs a command that empties the caches. Once they are empty, the nodes also have all earlier settings.
    fn empty_with(&mut self, command: &str) -> Result<()> {
        self.wait_until_caching()?;
        self.cluster.ctl(command)?;
        let used = |reader| self.metric(reader, "cache_bytes");
        wait_until("the caches are empty", 60, || Ok(used(0)? + used(1)? == 0))
    }

    /// Lets all guests of these nodes read and check a range at once. Returns the bytes that each node has received.
    fn read(&mut self, readers: &[usize], range: Range<u64>) -> Result<Vec<u64>> {
        let received = |site: &Site| -> Result<Vec<u64>> {
            readers.iter().map(|reader| site.metric(*reader, "peer_received_bytes_total")).collect()
        };
        let before = received(self)?;
        let template = &self.template;
        let range = &range;
        let check = |guest: &mut Client, length: u64| -> Result<()> {
            for offset in range.clone().step_by(length.try_into()?) {
                let expected = &template[offset.try_into()?..][..length.try_into()?];
                ensure!(guest.read(offset, expected.len())? == expected, "wrong data at offset {offset}");
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            let nodes = self.guests.iter_mut().enumerate().filter(|(reader, _)| readers.contains(reader));
            let guests = nodes.flat_map(|(_, guests)| guests).zip(REQUESTS.into_iter().cycle());
            let threads =
                Vec::from_iter(guests.map(|(guest, length)| scope.spawn(move || check(guest, length))));
            threads.into_iter().try_for_each(|thread| thread.join().expect("a guest does not panic"))
        })?;
        let received =
            Vec::from_iter(received(self)?.into_iter().zip(before).map(|(now, before)| now - before));
        println!("hosts {readers:?} received {received:?} bytes for {range:?}");
        Ok(received)
    }

    /// Checks that each node fetches a range that it has not cached about once, although ten guests read it.
    fn read_fetches_once(&mut self, range: Range<u64>) -> Result<()> {
        let limit = (range.end - range.start) * 3 / 2;
        let received = self.read(&[0, 1], range)?;
        ensure!(received.iter().all(|bytes| *bytes < limit), "{received:?} bytes were received");
        Ok(())
    }

    fn destroy(self) -> Result<()> {
        drop(self.guests);
        self.cluster.destroy()
    }
}

#[test]
fn twenty_clones_fetch_each_block_of_a_remote_template_about_once_per_node() -> Result<()> {
    let mut site = Site::start()?;
    site.read_fetches_once(0..SIZE)?;
    assert!(site.metric(0, "cache_hit_bytes_total")? >= 9 * SIZE);
    eventually(30, || {
        let stats = site.cluster.json("cache show")?;
        ensure!(stats.string("caches/1/node")? == "n2" && stats.uint("caches/1/stats/used_bytes")? >= SIZE);
        Ok(())
    })?;

    site.cluster.refused("cache set --read-ahead 1GiB", "E2880")?;
    site.cluster.ctl("--dry-run cache set --size 0")?;
    site.cluster.ctl("cache set --size 2MiB --compression lz4")?;
    site.empty_with("cache clear")?;
    site.read(&[0], 0..4 * MIB)?;
    assert!((MIB..=2 * MIB).contains(&site.metric(0, "cache_bytes")?));
    assert!(site.metric(0, "cache_evictions_total")? > 0);

    site.empty_with("cache set --size 0")?;
    assert!(site.read(&[0], 0..MIB)?[0] >= 10 * MIB, "without the cache, each guest fetches each block");
    site.destroy()
}

/// A Redis server that the cluster's caches use.
struct Redis {
    port: u16,
    server: Process,
}

impl Redis {
    fn start(site: &mut Site) -> Result<Redis> {
        prerequisites::require(&["redis-server"])?;
        let port = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        let options =
            format!("--bind 127.0.0.1 --port {port} --requirepass {REDIS_PASSWORD} --rdbcompression no");
        let redis = Redis { port, server: site.cluster.program("redis-server").words(&options).start()? };
        eventually(30, || redis.call(&["PING"]))?;
        std::fs::write(site.cluster.path("password"), format!("{REDIS_PASSWORD}\n"))?;
        site.cluster.ctl(&format!("cache set --redis 127.0.0.1:{port} --redis-password-file password"))?;
        site.empty_with("cache clear")?;
        Ok(redis)
    }

    fn call(&self, command: &[&str]) -> Result<String> {
        let mut cli = std::process::Command::new("redis-cli");
        cli.env("REDISCLI_AUTH", REDIS_PASSWORD).words(&format!("-e -p {}", self.port)).args(command).run()
    }

    /// Lets `n2` read the template, and waits until it has shared most of its extents.
    fn fill(&self, site: &mut Site) -> Result<()> {
        site.read(&[0], 0..SIZE)?;
        wait_until("Redis has the template", 30, || Ok(self.call(&["DBSIZE"])?.trim().parse::<u64>()? > 100))
    }
}

#[test]
#[ignore = "needs redis-server"]
fn nodes_share_a_template_through_redis_and_continue_when_it_is_killed() -> Result<()> {
    let mut site = Site::start()?;
    let redis = Redis::start(&mut site)?;
    redis.fill(&mut site)?;
    assert!(
        site.read(&[1], 0..SIZE)?[0] < SIZE / 2 && site.metric(1, "cache_redis_hit_bytes_total")? > SIZE / 2
    );
    redis.call(&["SAVE"])?;
    let dump = std::fs::read(site.cluster.path("dump.rdb"))?;
    let block = &site.template[4 << 20..][..16];
    assert!(
        dump.len() as u64 > SIZE / 2 && !dump.windows(16).any(|bytes| bytes == block),
        "Redis has plaintext"
    );

    site.empty_with("cache clear")?;
    site.read_fetches_once(0..SIZE / 2)?;
    let errors = site.metric(0, "cache_redis_errors_total")?;
    drop(redis.server);
    site.read_fetches_once(SIZE / 2..SIZE)?;
    assert!(site.metric(0, "cache_redis_errors_total")? > errors);
    site.destroy()
}

#[test]
#[ignore = "needs redis-server"]
fn a_redis_that_lies_or_hangs_does_not_change_what_guests_read() -> Result<()> {
    let mut site = Site::start()?;
    let mut redis = Redis::start(&mut site)?;
    let lies = [
        ("swapped entries", "redis.call('SET', key, values[i % #keys + 1])"),
        ("changed entries", "redis.call('SETRANGE', key, 5000, 'garbage')"),
        ("truncated entries", "redis.call('SET', key, string.sub(values[i], 1, 10))"),
        ("oversized entries", "redis.call('SETRANGE', key, 1000000, 'x')"),
        ("error replies", "redis.call('DEL', key) redis.call('LPUSH', key, 'x')"),
        ("no replies", ""),
    ];
    for (name, lie) in lies {
        redis.call(&["FLUSHALL"])?;
        site.empty_with("cache clear")?;
        redis.fill(&mut site)?;
        let script = format!(
            "local keys = redis.call('KEYS', '*') local values = redis.call('MGET', unpack(keys)) \
             for i, key in ipairs(keys) do {lie} end"
        );
        redis.call(&["EVAL", &script, "0"])?;
        if lie.is_empty() {
            redis.server.signal(rustix::process::Signal::STOP)?;
        }
        let errors = site.metric(1, "cache_redis_errors_total")?;
        let received = site.read(&[1], 0..SIZE)?[0];
        assert!(received < SIZE * 3 / 2, "{name}: {received} bytes were received");
        wait_until(name, 30, || Ok(site.metric(1, "cache_redis_errors_total")? > errors))?;
    }
    site.destroy()
}

#[test]
#[ignore = "needs redis-server"]
fn instant_restores_download_each_chunk_once_and_share_it_through_redis() -> Result<()> {
    let mut site = Site::start()?;
    let redis = Redis::start(&mut site)?;
    let cluster = &site.cluster;
    cluster.ctl("dev up --backup")?;
    cluster.ctl(&format!("repository add r {}", cluster.path("repository").display()))?;
    let backup = cluster.json("backup create n2-0")?.string("backups/0/id")?.to_owned();
    redis.call(&["FLUSHALL"])?;
    let read = |node: u32| -> Result<()> {
        let socket = cluster.dir().join(format!("b{node}/nbd.sock"));
        let uri = format!("nbd+unix:///r/{backup}?socket={}", socket.display());
        let mut guest = Client::connect(&uri.parse()?, Settings::default())?;
        for (offset, expected) in (0..).step_by(64 << 10).zip(site.template.chunks(64 << 10)) {
            ensure!(guest.read(offset, expected.len())? == expected, "wrong data at offset {offset}");
        }
        Ok(())
    };
    // A daemon publishes its counters every few seconds. Encryption adds a little to each chunk.
    let expect = |node: &str, counter: &str, bytes: Range<u64>| {
        eventually(30, || {
            let stats = cluster.json("cache show")?;
            let cache = stats
                .list("caches")?
                .iter()
                .find(|cache| cache["node"] == node && cache["kind"] == "backups");
            let value = cache.and_then(|cache| cache["stats"][counter].as_u64());
            ensure!(value.is_some_and(|value| bytes.contains(&value)), "{counter} of {node}: {stats}");
            Ok(())
        })
    };
    read(1).and_then(|()| read(1))?;
    // Thanks to read-ahead, only the first reads miss.
    expect("n1", "hit_bytes", 2 * SIZE - (256 << 10)..2 * SIZE)?;
    expect("n1", "fetched_bytes", SIZE..SIZE + MIB)?;
    wait_until("Redis has the chunks", 30, || Ok(redis.call(&["DBSIZE"])?.trim() == "8"))?;
    read(2)?;
    expect("n2", "redis_hit_bytes", SIZE..SIZE + MIB)?;
    expect("n2", "fetched_bytes", 0..1)?;

    drop(redis);
    read(3)?;
    expect("n3", "fetched_bytes", SIZE..SIZE + MIB)?;
    expect("n3", "redis_errors", 1..100)?;
    cluster.ctl("cache clear")?;
    expect("n1", "entries", 0..1)?;
    site.destroy()
}
