//! A bank on blocks: each transfer goes into a journal block first, then to both accounts. Whoever opens the disk completes the
//! last transfer from the journal, as any database does. That works only if order and "or never" hold: a write of a guest that has
//! gone, landing later, makes money.

use crate::chance::Chance;
use crate::history::History;
use crate::seat::{Chair, Sitting};
use client::nbd_client::{Client, Error};
use nbd::client::Command;
use proto::limits::BLOCK;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const ACCOUNTS: u64 = 16;
const START: u64 = 1_000;
const PAUSE: Duration = Duration::from_millis(5);
/// For the last look.
const LAST: Duration = Duration::from_secs(60);
const MARK: u64 = 0x6b6e_6162_6b6e_6162;

/// A block of four numbers, again and again: in pieces it is not whole.
type Words = [u64; 4];

fn block(words: Words) -> Vec<u8> {
    words.iter().flat_map(|w| w.to_le_bytes()).collect::<Vec<u8>>().repeat(BLOCK / 32)
}

fn words(block: &[u8]) -> Option<Words> {
    let mut words = [0; 4];
    for (word, bytes) in words.iter_mut().zip(block.chunks_exact(8)) {
        *word = u64::from_le_bytes(bytes.try_into().ok()?);
    }
    block.chunks_exact(32).all(|c| *c == block[..32]).then_some(words)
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
    /// The last transfer that touched it.
    number: u64,
    balance: u64,
}

/// Transfer and accounts as they are on the disk.
struct Disk {
    journal: Transfer,
    accounts: Vec<Account>,
}

impl Disk {
    /// From `ACCOUNTS` + 1 blocks.
    fn read(data: &[u8]) -> Result<Disk, String> {
        let mut all = Vec::new();
        for (i, bytes) in data.chunks_exact(BLOCK).enumerate() {
            all.push(words(bytes).ok_or_else(|| format!("block {i} is in pieces"))?);
        }
        let [number, from, to, amount] = all[0];
        let account = |w: &Words| Account { number: w[0], balance: w[1] };
        if let Some(i) = all[1..].iter().zip(1..).find(|(w, i)| w[2] != *i || w[3] != MARK).map(|(_, i)| i) {
            return Err(format!("block {i} is not account {i}"));
        }
        let accounts = all[1..].iter().map(account).collect();
        Ok(Disk { journal: Transfer { number, from, to, amount }, accounts })
    }

    /// Completes the journal's transfer; the accounts that it had to write.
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
    chair: Chair<'a>,
    history: &'a History,
    chance: Chance,
    /// What must be there. Empty until the bank has opened.
    books: Vec<Account>,
    done: u64,
    /// Sent, and not known to be done; true if its journal block was acknowledged.
    pending: Option<(Transfer, bool)>,
}

impl<'a> Bank<'a> {
    pub fn new(chair: Chair<'a>, history: &'a History, chance: Chance) -> Bank<'a> {
        Bank { chair, history, chance, books: Vec::new(), done: 0, pending: None }
    }

    pub fn run(mut self) {
        let chair = Chair { ..self.chair };
        chair.sit(|client, sitting| {
            let worked = self.work(client, sitting);
            if let Err(e) = &worked {
                chair.complain(self.history, "bank", sitting, e);
            }
            worked
        });
        self.close();
    }

    /// Opens it once more, elsewhere.
    fn close(&mut self) {
        let once = AtomicBool::new(false);
        let chair = Chair { stop: &once, until: Instant::now() + LAST, ..self.chair };
        chair.seat.go(chair.seat.now(), None);
        chair.sit(|client, _| {
            self.audit(client)?;
            once.store(true, Ordering::Relaxed);
            Ok(())
        });
        if !once.load(Ordering::Relaxed) {
            self.history.found(format!("bank: it cannot be read at the end, for {} s", LAST.as_secs()));
        }
    }

    fn work(&mut self, client: &mut Client, sitting: Sitting) -> Result<(), Error> {
        if self.books.is_empty() {
            self.found_it(client)?
        } else {
            self.audit(client)?
        }
        while !self.chair.stopped() && self.chair.seat.now() == sitting {
            let asked = Instant::now();
            self.transfer(client)?;
            self.history.alive("bank", asked);
            self.history.did("transfers", 1);
            std::thread::sleep(PAUSE);
        }
        Ok(())
    }

    fn found_it(&mut self, client: &mut Client) -> Result<(), Error> {
        let mut data = block([0; 4]);
        for account in 1..=ACCOUNTS {
            data.extend(block([0, START, account, MARK]));
        }
        client.write(0, &data)?;
        client.flush()?;
        (self.done, self.pending) = (0, None);
        self.books = vec![Account { number: 0, balance: START }; (1..=ACCOUNTS).count()];
        Ok(())
    }

    /// Opens the disk as a database does, and compares it with the books.
    fn audit(&mut self, client: &mut Client) -> Result<(), Error> {
        let data = client.read(0, (0..=ACCOUNTS).count() * BLOCK)?;
        let mut disk = match Disk::read(&data) {
            Ok(disk) => disk,
            Err(why) => {
                self.history.found(format!("bank: {why}"));
                self.books.clear();
                return Ok(());
            }
        };
        let number = disk.journal.number;
        match self.pending.take() {
            Some((t, _)) if t == disk.journal => self.book(t),
            Some((t, true)) => {
                self.history.found(format!("bank: transfer {} is lost; the journal has {number}", t.number))
            }
            _ if number != self.done => {
                self.history
                    .found(format!("bank: the journal has transfer {number}, {} was the last", self.done));
            }
            _ => {}
        }
        for account in disk.redo() {
            self.write_account(client, account, disk.accounts[usize::try_from(account - 1).unwrap_or(0)])?;
        }
        if disk.accounts != self.books {
            let total: u64 = disk.accounts.iter().map(|a| a.balance).sum();
            self.history.found(format!(
                "bank: the accounts hold {total} of {}: {:?}, must be {:?}",
                START * ACCOUNTS,
                disk.accounts,
                self.books
            ));
        }
        // It goes on with what there is.
        (self.books, self.done) = (disk.accounts, number);
        Ok(())
    }

    fn book(&mut self, t: Transfer) {
        let mut after = Disk { journal: t, accounts: std::mem::take(&mut self.books) };
        after.redo();
        (self.books, self.done) = (after.accounts, t.number);
    }

    fn transfer(&mut self, client: &mut Client) -> Result<(), Error> {
        let from = self.chance.within(1, ACCOUNTS);
        let to = from % ACCOUNTS + 1;
        let has = self.books[usize::try_from(from - 1).unwrap_or(0)].balance;
        let t = Transfer { number: self.done + 1, from, to, amount: self.chance.within(0, has) };
        self.pending = Some((t, false));
        let data = block([t.number, t.from, t.to, t.amount]);
        client.call(Command::Write { offset: 0, data: &data, fua: true })?;
        self.pending = Some((t, true));
        let before = self.books.clone();
        self.book(t);
        // Until both are written the journal decides.
        let after = std::mem::replace(&mut self.books, before);
        self.done -= 1;
        for account in [from, to] {
            self.write_account(client, account, after[usize::try_from(account - 1).unwrap_or(0)])?;
        }
        (self.books, self.done, self.pending) = (after, t.number, None);
        Ok(())
    }

    fn write_account(&self, client: &mut Client, account: u64, a: Account) -> Result<(), Error> {
        client.write(account * BLOCK as u64, &block([a.number, a.balance, account, MARK]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(journal: Words, accounts: [(u64, u64); 2]) -> Disk {
        let mut data = block(journal);
        for ((number, balance), i) in accounts.into_iter().zip(1..) {
            data.extend(block([number, balance, i, MARK]));
        }
        Disk::read(&data).unwrap()
    }

    #[test]
    fn a_transfer_is_completed_once_wherever_it_stopped() {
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
    fn a_block_in_pieces_or_of_another_place_is_noticed() {
        let mut data = [block([0; 4]), block([0, 5, 1, MARK])].concat();
        data[BLOCK + 4000] ^= 1;
        assert!(Disk::read(&data).is_err_and(|e| e.contains("pieces")));
        let data = [block([0; 4]), block([0, 5, 2, MARK])].concat();
        assert!(Disk::read(&data).is_err_and(|e| e.contains("not account 1")));
    }
}
