//! A database with one Lease. It compares and swaps.

use kube_vip_kubernetes::lease::{FoundLease, LeaseRecord, LeaseRequest, LeaseResponse};

#[derive(Default)]
pub struct Store {
    pub lease: FoundLease,
    pub writes: u64,
}

impl Store {
    pub fn answer(&mut self, request: &LeaseRequest) -> LeaseResponse {
        match request {
            LeaseRequest::Get => LeaseResponse::Found(self.lease.clone()),
            LeaseRequest::Write { expected, .. }
                if *expected != self.lease.as_ref().map(|it| it.0) =>
            {
                LeaseResponse::Conflict
            }
            LeaseRequest::Write { record, .. } => {
                LeaseResponse::Written(self.write(record.clone()))
            }
        }
    }

    pub fn write(&mut self, record: LeaseRecord) -> u64 {
        self.writes += 1;
        self.lease = Some((self.writes, record));
        self.writes
    }
}
