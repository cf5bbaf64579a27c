//! The bank workload, which checks write ordering the way a database depends on it.
//!
//! Each transfer is written to a journal block with FUA, and then to both accounts. Every new connection
//! redoes the last transfer from the journal and compares the accounts with the expected balances. A write
//! from an old connection that takes effect after a new one has started would change the total.

use crate::history::History;
use crate::rng::Rng;
use crate::workload::attachment::{Connector, Placement};
use client::nbd_client::{Client, Error};
use nbd::client::Command;
use proto::limits::BLOCK;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const ACCOUNTS: u64 = 16;
/// The initial balance of each account.
const INITIAL_BALANCE: u64 = 1_000;
const PAUSE: Duration = Duration::from_millis(5);
/// The timeout of the final audit.
const FINAL_AUDIT_TIMEOUT: Duration = Duration::from_secs(60);
const MAGIC: u64 = 0x6b6e_6162_6b6e_6162;

/// The contents of a block. The four words are repeated to fill it, which makes torn blocks detectable.
type Words = [u64; 4];

fn block(words: Words) -> Vec<u8> {
    words.iter().flat_map(|w| w.to_le_bytes()).collect::<Vec<u8>>().repeat(BLOCK / 32)
}

fn words(block: &[u8]) -> Option<Words> {
    let mut words = [0; 4];
    for (word, bytes) in words.iter_mut().zip(block.as_chunks::<8>().0) {
        *word = u64::from_le_bytes(*bytes);
    }
    block.as_chunks::<32>().0.iter().all(|c| *c == block[..32]).then_some(words)
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Transfer {
    number: u64,
    from: u64,
    to: u64,
    amount: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Account {
    /// The number of the last transfer applied to the account.
    number: u64,
    balance: u64,
}

/// The journal entry and the accounts as read from the volume.
struct Disk {
    journal: Transfer,
    accounts: Vec<Account>,
}

impl Disk {
    /// Parses the journal block and the account blocks that follow it.
    fn read(data: &[u8]) -> Result<Disk, String> {
        let mut all = Vec::new();
        for (i, bytes) in data.as_chunks::<BLOCK>().0.iter().enumerate() {
            all.push(words(bytes).ok_or_else(|| format!("block {i} is torn"))?);
        }
        let [number, from, to, amount] = all[0];
        let account = |w: &Words| Account { number: w[0], balance: w[1] };
        if let Some(i) = all[1..].iter().zip(1..).find(|(w, i)| w[2] != *i || w[3] != MAGIC).map(|(_, i)| i) {
            return Err(format!("block {i} is not account {i}"));
        }
        let accounts = all[1..].iter().map(account).collect();
        Ok(Disk { journal: Transfer { number, from, to, amount }, accounts })
    }

    /// Applies the journaled transfer where it is missing, and returns the accounts that changed.
    fn redo(&mut self) -> Vec<u64> {
        let t = self.journal;
        let mut written = Vec::new();
        for (account, adds) in [(t.from, false), (t.to, true)] {
            let Some(a) =
                account.checked_sub(1).and_then(|i| self.accounts.get_mut(usize::try_from(i).ok()?))
            else {
                continue;
            };
            if a.number < t.number {
                let balance = if adds { a.balance + t.amount } else { a.balance.wrapping_sub(t.amount) };
                *a = Account { number: t.number, balance };
                written.push(account);
            }
        }
        written
    }
}

pub struct Bank<'a> {
    connector: Connector<'a>,
    history: &'a History,
    rng: Rng,
    /// The expected accounts. Empty until the volume has been initialized.
    expected: Vec<Account>,
    /// The number of the last completed transfer.
    done: u64,
    /// The transfer in progress, and whether its journal write was acknowledged.
    pending: Option<(Transfer, bool)>,
}

impl<'a> Bank<'a> {
    pub fn new(connector: Connector<'a>, history: &'a History, rng: Rng) -> Bank<'a> {
        Bank { connector, history, rng, expected: Vec::new(), done: 0, pending: None }
    }

    pub fn run(mut self) {
        let connector = Connector { ..self.connector };
        connector.connect_loop(|client, placement| {
            let result = self.work(client, placement);
            if let Err(e) = &result {
                connector.report_error(self.history, "bank", placement, e);
            }
            result
        });
        self.final_audit();
    }

    /// Audits the accounts one last time, from another node.
    fn final_audit(&mut self) {
        let audited = AtomicBool::new(false);
        let connector =
            Connector { stop: &audited, until: Instant::now() + FINAL_AUDIT_TIMEOUT, ..self.connector };
        connector.attachment.move_guests(connector.attachment.current(), None);
        connector.connect_loop(|client, _| {
            self.audit(client)?;
            audited.store(true, Ordering::Relaxed);
            Ok(())
        });
        if !audited.load(Ordering::Relaxed) {
            self.history.anomaly(format!(
                "bank: the final audit did not complete within {} s",
                FINAL_AUDIT_TIMEOUT.as_secs()
            ));
        }
    }

    fn work(&mut self, client: &mut Client, placement: Placement) -> Result<(), Error> {
        if self.expected.is_empty() {
            self.initialize(client)?
        } else {
            self.audit(client)?
        }
        while !self.connector.stopped() && self.connector.attachment.current() == placement {
            let issued = Instant::now();
            self.transfer(client)?;
            self.history.alive("bank", issued);
            self.history.count("transfers", 1);
            std::thread::sleep(PAUSE);
        }
        Ok(())
    }

    fn initialize(&mut self, client: &mut Client) -> Result<(), Error> {
        let mut data = block([0; 4]);
        for account in 1..=ACCOUNTS {
            data.extend(block([0, INITIAL_BALANCE, account, MAGIC]));
        }
        client.write(0, &data)?;
        client.flush()?;
        self.done = 0;
        self.pending = None;
        self.expected = vec![Account { number: 0, balance: INITIAL_BALANCE }; (1..=ACCOUNTS).count()];
        Ok(())
    }

    /// Recovers from the journal and compares the accounts with the expected ones.
    fn audit(&mut self, client: &mut Client) -> Result<(), Error> {
        let data = client.read(0, (0..=ACCOUNTS).count() * BLOCK)?;
        let mut disk = match Disk::read(&data) {
            Ok(disk) => disk,
            Err(reason) => {
                self.history.anomaly(format!("bank: {reason}"));
                self.expected.clear();
                return Ok(());
            }
        };
        let number = disk.journal.number;
        match self.pending.take() {
            Some((t, _)) if t == disk.journal => self.apply(t),
            Some((t, true)) => {
                self.history.anomaly(format!("bank: transfer {} is lost; the journal has {number}", t.number))
            }
            _ if number != self.done => {
                self.history
                    .anomaly(format!("bank: the journal has transfer {number}, expected {}", self.done));
            }
            _ => {}
        }
        for account in disk.redo() {
            self.write_account(client, account, disk.accounts[usize::try_from(account - 1).unwrap_or(0)])?;
        }
        if disk.accounts != self.expected {
            let total: u64 = disk.accounts.iter().map(|a| a.balance).sum();
            self.history.anomaly(format!(
                "bank: the accounts hold {total} of {}: {:?}, expected {:?}",
                INITIAL_BALANCE * ACCOUNTS,
                disk.accounts,
                self.expected
            ));
        }
        // Continue from the actual state, so that each anomaly is reported once.
        self.expected = disk.accounts;
        self.done = number;
        Ok(())
    }

    fn apply(&mut self, t: Transfer) {
        let mut after = Disk { journal: t, accounts: std::mem::take(&mut self.expected) };
        after.redo();
        self.expected = after.accounts;
        self.done = t.number;
    }

    fn transfer(&mut self, client: &mut Client) -> Result<(), Error> {
        let from = self.rng.within(1, ACCOUNTS);
        let to = from % ACCOUNTS + 1;
        let balance = self.expected[usize::try_from(from - 1).unwrap_or(0)].balance;
        let t = Transfer { number: self.done + 1, from, to, amount: self.rng.within(0, balance) };
        self.pending = Some((t, false));
        let data = block([t.number, t.from, t.to, t.amount]);
        client.call(Command::Write { offset: 0, data: &data, fua: true })?;
        self.pending = Some((t, true));
        let before = self.expected.clone();
        self.apply(t);
        // The transfer stays pending until both accounts are written.
        let after = std::mem::replace(&mut self.expected, before);
        self.done -= 1;
        for account in [from, to] {
            self.write_account(client, account, after[usize::try_from(account - 1).unwrap_or(0)])?;
        }
        self.expected = after;
        self.done = t.number;
        self.pending = None;
        Ok(())
    }

    fn write_account(&self, client: &mut Client, account: u64, a: Account) -> Result<(), Error> {
        client.write(account * BLOCK as u64, &block([a.number, a.balance, account, MAGIC]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(journal: Words, accounts: [(u64, u64); 2]) -> Disk {
        let mut data = block(journal);
        for ((number, balance), i) in accounts.into_iter().zip(1..) {
            data.extend(block([number, balance, i, MAGIC]));
        }
        Disk::read(&data).unwrap()
    }

    #[test]
    fn redo_applies_a_transfer_exactly_once() {
        let journal = [7, 1, 2, 30];
        for (accounts, written) in [
            ([(3, 100), (6, 50)], vec![1, 2]),
            ([(7, 70), (6, 50)], vec![2]),
            ([(3, 100), (7, 80)], vec![1]),
            ([(7, 70), (7, 80)], vec![]),
        ] {
            let mut disk = disk(journal, accounts);
            assert_eq!(disk.redo(), written);
            let done = |balance| Account { number: 7, balance };
            assert_eq!(disk.accounts, [done(70), done(80)]);
        }
    }

    #[test]
    fn torn_and_misplaced_blocks_are_detected() {
        let mut data = [block([0; 4]), block([0, 5, 1, MAGIC])].concat();
        data[BLOCK + 4000] ^= 1;
        assert!(Disk::read(&data).is_err_and(|e| e.contains("torn")));
        let data = [block([0; 4]), block([0, 5, 2, MAGIC])].concat();
        assert!(Disk::read(&data).is_err_and(|e| e.contains("not account 1")));
    }
}
