//! A database with one Lease. It compares and swaps, and sometimes loses its last writes.

use kube_vip_kubernetes::lease::{FoundLease, LeaseRecord, ResourceVersion};

/// Maximum number of writes that can be lost.
const MAX_LOST_WRITES: usize = 12;

#[derive(Default)]
pub struct Store {
    /// The state that can't be lost any more.
    safe: FoundLease,
    /// The writes since then. `None` means that the Lease was deleted.
    recent: Vec<(ResourceVersion, Option<LeaseRecord>)>,
    next: ResourceVersion,
    pub writes: u64,
}

impl Store {
    pub fn found(&self) -> FoundLease {
        match self.recent.last() {
            Some((version, record)) => Some((*version, record.clone()?)),
            None => self.safe.clone(),
        }
    }

    /// Returns `None` if another node wrote first.
    pub fn put(
        &mut self,
        expected: Option<ResourceVersion>,
        record: &LeaseRecord,
    ) -> Option<ResourceVersion> {
        let present = self.found().map(|(version, _)| version);
        (expected == present).then(|| self.write(Some(record.clone())))
    }

    pub fn write(&mut self, record: Option<LeaseRecord>) -> ResourceVersion {
        self.next += 1;
        self.writes += 1;
        self.recent.push((self.next, record));
        if self.recent.len() > MAX_LOST_WRITES {
            let (version, record) = self.recent.remove(0);
            self.safe = record.map(|record| (version, record));
        }
        self.next
    }

    /// Loses the last writes, as in a power failure without fsync. Their versions are then used
    /// again.
    pub fn forget(&mut self, writes: usize) {
        let writes = writes.min(self.recent.len());
        self.recent.truncate(self.recent.len() - writes);
        self.next -= writes as ResourceVersion;
    }
}
