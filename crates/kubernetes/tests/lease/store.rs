//! An API server with one Lease. It answers a PUT as the real one does.

use kube_vip_kubernetes::lease::{
    FoundLease, LeaseRecord, LeaseRequest, LeaseResponse, LeaseVersion,
};

#[derive(Default)]
pub struct Store {
    pub lease: FoundLease,
    pub writes: u64,
}

impl Store {
    pub fn answer(&mut self, request: &LeaseRequest) -> LeaseResponse {
        match request {
            LeaseRequest::Get => LeaseResponse::Found(self.lease.clone()),
            LeaseRequest::Write { expected, record } if self.accepts(expected.as_ref()) => {
                LeaseResponse::Written(self.write(record.clone()))
            }
            LeaseRequest::Write { .. } => LeaseResponse::Conflict,
        }
    }

    fn accepts(&self, expected: Option<&LeaseVersion>) -> bool {
        let expected = expected.cloned().unwrap_or_default();
        let names_no_uid = expected.uid.is_empty();

        // Without a uid, a write creates a missing Lease, whatever version it names.
        let Some((current, _)) = &self.lease else { return names_no_uid };
        (names_no_uid || expected.uid == current.uid) && expected.number == current.number
    }

    pub fn write(&mut self, record: LeaseRecord) -> LeaseVersion {
        self.writes += 1;
        let uid = match self.lease.take() {
            Some((version, _)) => version.uid,
            None => format!("created-by-write-{}", self.writes),
        };

        let version = LeaseVersion { uid, number: self.writes };
        self.lease = Some((version.clone(), record));
        version
    }
}
