//! A share with a floating address, which gets one more file at each stage of the upgrade.

use super::ctl;
use anyhow::{Result, ensure};
use e2e::eventually;
use e2e::nfs::Session;
use e2e::shares::connect_privileged;
use hosts::{Host, Lab};
use std::net::Ipv4Addr;

const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 50);
const CLIENTS: &str = "--allow 10.77.0.0/24";
const FILE_BYTES: u32 = 64 << 10;

pub struct Share<'a> {
    lab: &'a Lab,
    files: u8,
}

impl<'a> Share<'a> {
    /// Creates the share with one file, and takes a snapshot. The plan of the cluster makes its backup.
    pub fn create(lab: &'a Lab, host: &Host) -> Result<Share<'a>> {
        ctl(host, &format!("share create files --size 32MiB --address {ADDRESS} {CLIENTS}"))?;
        let mut share = Share { lab, files: 0 };
        share.check_and_add_file()?;
        ctl(host, "snapshot create files@first")?;
        Ok(share)
    }

    pub fn check_and_add_file(&mut self) -> Result<()> {
        self.check(ADDRESS, self.files)?;
        self.files += 1;
        let number = self.files;
        self.request(ADDRESS, move |session| session.write(&file_name(number), 0, &contents(number)))
    }

    /// Also serves the snapshot and the backup, which need a confirmation because they are older than the upgrade.
    pub fn check_with_earlier_points(&mut self, host: &Host) -> Result<()> {
        self.check_and_add_file()?;

        ctl(host, "restore files latest-backup --as from-backup")?;
        for (name, options, number) in [("from-snapshot", "--from files@first", 51), ("from-backup", "", 52)]
        {
            let address = Ipv4Addr::new(10, 77, 0, number);
            ctl(host, &format!("share create {name} {options} --existing --address {address} {CLIENTS}"))?;
            self.check(address, 1)?;
            ctl(host, &format!("share delete {name}"))?;
        }
        Ok(())
    }

    /// Checks the files with the numbers from 1 to `last`.
    fn check(&self, address: Ipv4Addr, last: u8) -> Result<()> {
        for number in 1..=last {
            let found =
                self.request(address, move |session| session.read(&file_name(number), 0, FILE_BYTES))?;
            ensure!(found == contents(number), "file {number} at {address} has other contents");
        }
        Ok(())
    }

    /// Repeats a request as a hard mount would, because a restarted server first has a grace period.
    fn request<T: Send + 'static>(
        &self,
        address: Ipv4Addr,
        request: impl Fn(&mut Session) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let attempt = move || {
            let stream = connect_privileged(Ipv4Addr::UNSPECIFIED.into(), (address, 2049).into())?;
            let mut session = Session::create(stream)?;
            // The server refuses this if it still knows the client, and has seen the request before.
            let _ = session.complete_reclaim();
            request(&mut session)
        };
        self.lab.spawn(move || eventually(180, attempt))?.join().expect("the client does not panic")
    }
}

fn file_name(number: u8) -> String {
    format!("file-{number}")
}

fn contents(number: u8) -> Vec<u8> {
    vec![number; FILE_BYTES as usize]
}
