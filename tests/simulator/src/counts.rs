//! Coverage counters: the faults injected, checks made and requests issued.
//!
//! A large batch of seeds fails if a counter stays at zero, because it then proves nothing about that case.

macro_rules! counted {
    ($(#[$doc:meta])* $name:ident { $($variant:ident = $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum $name { $(#[doc = $text] $variant),* }
        impl $name {
            /// Every variant, in declaration order.
            pub const ALL: &[$name] = &[$($name::$variant),*];
            /// Returns the label used in reports.
            pub const fn name(self) -> &'static str {
                match self { $($name::$variant => $text),* }
            }
        }
    };
}

counted! {
    /// A kind of fault. It is counted when it takes effect, not when it is chosen.
    ///
    /// The discriminants feed the trace digest, so new variants belong at the end.
    Fault {
        ProcessCrash = "process crash",
        CrashBetweenEffects = "process crash between two effects",
        PowerLoss = "power loss on one machine",
        PowerLossAll = "power loss on all machines",
        Stop = "process stopped and resumed",
        StopBetweenEffects = "process stopped between two effects",
        LinkBreak = "connection broken",
        LinkHalfBreak = "connection broken, detected late by one end",
        LateBytes = "late bytes from a broken connection",
        DataOneWay = "data partition, one way",
        DataTwoWay = "data partition, both ways",
        MtuBlackHole = "MTU black hole",
        ControlOneWay = "control partition, responses lost",
        ControlTwoWay = "control partition, both ways",
        Leaderless = "metad without a leader",
        MetadSlow = "metad slow",
        MetadRestored = "metadata lost and restored from a backup",
        KeyServiceDown = "failed requests for keys",
        ResponseLost = "metad response lost",
        CommandDuplicated = "command applied twice",
        CommandLate = "command applied late",
        DiskSlow = "drive slow",
        DiskError = "drive I/O error",
        PassingDiskError = "drive I/O error that passes",
        BitFlip = "bits flipped in the data zone",
        LostWrite = "write lost by the drive",
        Misdirected = "write misdirected by the drive",
        NetSlow = "network slow",
        Torn = "write torn by power loss",
        SectorsLost = "unflushed sectors lost",
        ClockDrift = "clocks drift",
        ForcedAttach = "forced attach",
        CleanMove = "clean move to another node",
        Takeover = "takeover from a partitioned or stopped node",
        DriveDrained = "drive drained",
        DriveLost = "drive lost and replaced",
        RolledBack = "drive rolled back and replaced",
        Isolate = "node partitioned during a FUA write's flush",
        FlushedWritesLost = "drive lost flushed writes",
        FullThresholdLowered = "full threshold lowered",
        LongStop = "process stopped for a minute",
        OneNode = "two replicas of a chunk on one node",
        RetentionListLate = "retention list delayed",
        RetentionListLost = "retention list lost",
        RetentionListDuplicated = "retention list duplicated",
        SharedCacheSlow = "shared cache slow",
        BadMetadataSector = "bad sector in one copy of a drive's metadata",
        SectorsDestroyed = "sectors in flight destroyed by power loss",
        DoubtAfterPause = "all replicas in doubt after a pause in the writes",
        PackedPageCorrupted = "corruption of a page of compressed blocks",
        ShareDaemon = "share daemon dead, frozen, leaving or failing",
        PassingReadErrors = "read errors that pass",
        CorruptionStranded = "corruption, and the healthy peers off until they are replaced",
        StaggeredPowerLoss = "power loss on all machines, one after another",
        HostStaysOff = "host stays off after a power loss on all machines",
        DriveRefused = "drive refused because of its metadata",
    }
}

counted! {
    /// A checked property. See `docs/internals/simulator.md#properties`.
    Property {
        Lin = "LIN",
        Eio = "EIO",
        Flush = "FLUSH",
        AckSet = "ACKSET",
        Same = "SAME",
        One = "ONE",
        Wal = "WAL",
        Store = "STORE",
        Aba = "ABA",
        Live = "LIVE",
        Invariant = "INVARIANT",
        Min = "MIN",
        MinOneOfTwo = "MIN, writes on one of two copies",
        Evidence = "EVIDENCE",
        Survivors = "EVIDENCE, survivors of a power failure",
        Load = "LOAD",
        Budget = "BUDGET",
        Cut = "CUT",
        IdleMinute = "CUT, idle minutes",
        Views = "VIEWS",
        Readers = "VIEWS, snapshot readers",
        Status = "VIEWS, block status and changes",
        Retention = "RETENTION",
        Space = "SPACE",
        PackedSpace = "SPACE, packed layers",
        Full = "FULL",
        Flatten = "FLATTEN",
        Clones = "LIN, initial contents of clones",
        Repair = "REPAIR",
        Alarm = "ALARM",
        Placed = "PLACED",
        Cached = "LIN and VIEWS, blocks from a read cache",
        Shards = "all, processes with several shards",
        SharedCache = "LIN and VIEWS, blocks from the shared cache",
        Cleaned = "WAL, drives whose cleaner had moved blocks",
        Packed = "WAL, drives with packed layers",
        Padded = "WAL, drives that had run out of history memory",
        BadCopy = "WAL, bad copies of metadata that a store found",
        Ticket = "TICKET",
        Claim = "CLAIM",
        Quiesced = "QUIESCED",
        Replaced = "REPLACED",
        Share = "SHARE",
        New = "NEW",
        Last = "LAST",
        Blame = "BLAME",
        Kept = "KEPT",
        Beyond = "BEYOND",
    }
}

counted! {
    /// A kind of guest request or result.
    Guest {
        Read = "reads",
        Write = "writes",
        SubBlock = "sub-block writes",
        Fua = "FUA writes",
        Discard = "discards",
        Zeroes = "write zeroes",
        Mark = "marks of lost blocks",
        Flush = "flushes",
        Map = "block status",
        Unanswered = "requests with unknown outcome",
        NoSpace = "requests failed for lack of space",
        Spared = "guests spared although all replicas were in doubt",
        Intruder = "attempts to open a share without a ticket",
        ReplacedProbe = "probes of a share after a successor had opened it",
    }
}

counted! {
    /// A kind of operator action.
    Operator {
        Snapshot = "snapshots",
        Group = "group snapshots",
        Delete = "snapshot deletions",
        Read = "snapshots read",
        Clone = "clones",
        LargerClone = "clones larger than their source",
        Deep = "clones and rollbacks more than one level deep",
        Grown = "volumes grown",
        Shrunk = "volumes shrunk",
        Degraded = "volumes created or grown without all their replicas",
        CopiesChanged = "changes of the number of copies",
        Rollback = "rollbacks",
        Recovered = "volumes recovered and verified",
        Minute = "minutes of rewind history",
        Aged = "volumes with hundreds of rewind points",
        VolumeDelete = "volumes deleted",
        Trash = "volumes moved to the trash",
        Evicted = "volumes in the trash that gave way to a guest",
        Restore = "volumes restored from the trash",
        Flatten = "flattens requested",
        Detached = "clones detached from their parent",
        Migrate = "live migrations started",
        Migrated = "live migrations completed",
        Move = "moves between pools requested",
        Encrypted = "encrypted volumes requested",
        EncryptedClone = "encrypted clones requested",
        Compressed = "compressed volumes requested",
        CompressionOn = "compression turned on",
        CompressionOff = "compression turned off",
        DriveGrown = "drives grown",
        HostFenced = "silent Kubernetes hosts fenced",
        MigrationCancelled = "ReadWriteMany migrations cancelled",
        TwoWriters = "ReadWriteMany migrations with two writers",
        Followed = "moves of replicas towards their guest",
        LowLatency = "balance jobs that found low-latency volumes on slow drives",
        ShareAssigned = "changes of the server of a share",
    }
}

counted! {
    /// A measure of how far the faults went beyond the promise. No batch has to reach any of these.
    Beyond {
        Runs = "runs in which a chunk left the promise",
        AllChunks = "chunks that guests could use",
        Chunks = "chunks that left the promise",
        Losses = "chunks in which a block really went back in time",
        Proofs = "dropped copies that proved a loss",
        Undecided = "comparisons without a winner",
        Damaged = "branches that ended with lost blocks",
        Abandoned = "volumes that lost every copy of a chunk",
        LossAccepted = "uses of accept-loss",
        StaleAccepted = "uses of accept-stale",
        Rescues = "uses of rescue",
        RescuedDrives = "refused drives that a rescue brought back",
        GivenUp = "uses of give-up",
    }
}

/// The counters of one seed, or their sum over many seeds.
#[derive(Clone, Debug)]
pub struct Counts {
    faults: Vec<u64>,
    properties: Vec<u64>,
    guests: Vec<u64>,
    operator: Vec<u64>,
    beyond: Vec<u64>,
}

impl Default for Counts {
    fn default() -> Counts {
        Counts {
            faults: vec![0; Fault::ALL.len()],
            properties: vec![0; Property::ALL.len()],
            guests: vec![0; Guest::ALL.len()],
            operator: vec![0; Operator::ALL.len()],
            beyond: vec![0; Beyond::ALL.len()],
        }
    }
}

impl Counts {
    /// Counts one injected fault.
    pub fn fault(&mut self, f: Fault) {
        self.faults[f as usize] += 1;
    }
    /// Counts `n` checks of a property.
    pub fn checked(&mut self, p: Property, n: u64) {
        self.properties[p as usize] += n;
    }
    /// Counts one guest request or result.
    pub fn guest(&mut self, g: Guest) {
        self.guests[g as usize] += 1;
    }
    /// Counts one operator action.
    pub fn operator(&mut self, o: Operator) {
        self.operator[o as usize] += 1;
    }
    /// Adds `n` to a measure of the faults beyond the promise.
    pub fn beyond(&mut self, measure: Beyond, n: u64) {
        self.beyond[measure as usize] += n;
    }
    /// Returns the number of rescues that the operator has started.
    pub fn rescues(&self) -> u64 {
        self.beyond[Beyond::Rescues as usize]
    }
    /// Returns the percentage of the chunks that left the promise, and so got only the weaker checks.
    pub fn percent_beyond_promise(&self) -> u64 {
        self.beyond[Beyond::Chunks as usize] * 100 / self.beyond[Beyond::AllChunks as usize].max(1)
    }
    /// Returns the total number of faults injected.
    pub fn faults_done(&self) -> u64 {
        self.faults.iter().sum()
    }
    /// Returns the number of guest reads, writes, discards, zeroing requests and flushes.
    pub fn operations(&self) -> u64 {
        [Guest::Read, Guest::Write, Guest::SubBlock, Guest::Discard, Guest::Zeroes, Guest::Flush]
            .iter()
            .map(|g| self.guests[*g as usize])
            .sum()
    }
    /// Adds another set of counters to this one.
    pub fn add(&mut self, o: &Counts) {
        let pairs = [
            (&mut self.faults, &o.faults),
            (&mut self.properties, &o.properties),
            (&mut self.guests, &o.guests),
            (&mut self.operator, &o.operator),
            (&mut self.beyond, &o.beyond),
        ];
        for (own, theirs) in pairs {
            for (m, t) in own.iter_mut().zip(theirs) {
                *m += t;
            }
        }
    }
    /// Returns the labels of all counters that are zero.
    pub fn zeroes(&self) -> Vec<&'static str> {
        let f = Fault::ALL.iter().filter(|f| self.faults[**f as usize] == 0).map(|f| f.name());
        let p = Property::ALL.iter().filter(|p| self.properties[**p as usize] == 0).map(|p| p.name());
        let g = Guest::ALL.iter().filter(|g| self.guests[**g as usize] == 0).map(|g| g.name());
        let o = Operator::ALL.iter().filter(|o| self.operator[**o as usize] == 0).map(|o| o.name());
        f.chain(p).chain(g).chain(o).collect()
    }
    /// Formats the counters as the lines of a report.
    pub fn lines(&self) -> Vec<String> {
        let mut out = vec![];
        let mut part = |title: &str, rows: Vec<(&str, u64)>| {
            out.push(format!("{title}:"));
            out.extend(rows.iter().map(|(name, n)| format!("  {n:>12}  {name}")));
        };
        part("faults", Fault::ALL.iter().map(|f| (f.name(), self.faults[*f as usize])).collect());
        part("checks", Property::ALL.iter().map(|p| (p.name(), self.properties[*p as usize])).collect());
        part("guests", Guest::ALL.iter().map(|g| (g.name(), self.guests[*g as usize])).collect());
        part("operator", Operator::ALL.iter().map(|o| (o.name(), self.operator[*o as usize])).collect());
        part(
            "beyond the promise",
            Beyond::ALL.iter().map(|b| (b.name(), self.beyond[*b as usize])).collect(),
        );
        out
    }
}
