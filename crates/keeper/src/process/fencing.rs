//! Connects the addresses with the deadlines of their sources, and with the kernel fence.

use super::Keeper;
use crate::decisions::{KeeperInput, PerSource, SourceLimits, TransactionKind};
use crate::kernel::errno_of;
use crate::messages::{FromKeeper, HoldId, HoldSource, KeeperOrder};
use crate::renewer::FenceRenewer;
use crate::rules::fence::FenceRules;
use crate::rules::table_name;
use crate::worker::{FenceJob, Job};
use kube_vip_sys::clock::{self, Instant};
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;

/// What the addresses know about their sources.
#[derive(Default)]
pub(super) struct KnownLimits {
    limits: PerSource<SourceLimits>,
    /// No further hold expires before this time.
    valid_until: Instant,
    /// Not all addresses have acted on them yet.
    pub are_new: bool,
}

pub(super) struct Fence {
    pub rules: FenceRules,
    /// Those of the last transaction.
    sent_rules: Option<FenceRules>,
    /// False if the tables have to be written in full.
    pub has_tables: bool,
}

impl Keeper {
    /// Prepares the fence. Its tables are named after a VIP that no other keeper can have.
    pub(super) fn open_fence(&mut self, locked: IpAddr) {
        let [token @ .., _, _, _] = RandomState::new().hash_one(locked).to_ne_bytes(); // the kernel seeds it
        let (name, sources) = (table_name(locked), vec![HoldSource::Sessions]);
        let max_holds = self.config.max_holds();
        let rules = FenceRules {
            name,
            token,
            sources,
            max_holds,
            interfaces: Vec::new(),
            open_ports: Vec::new(),
            services_except: None,
        };
        // Without it, each renewal needs a transaction.
        self.deadlines.set_renewer(FenceRenewer::open(&rules).ok());
        self.fence = Some(Fence { rules, sent_rules: None, has_tables: false });
    }

    /// Handles an order to hold a VIP. Its deadline is read afterwards.
    pub(super) fn begin_hold(&mut self, row: usize, hold: HoldId, source: HoldSource) {
        if let Some(fence) = self.fence.as_mut().filter(|it| !it.rules.sources.contains(&source)) {
            fence.rules.sources.push(source);
        }
        let is_ipv6 = self.rows[row].place.address.is_ipv6();
        self.deadlines.update(|deadlines| deadlines.begin_hold(source, hold, is_ipv6));
        self.read_limits();
        self.rows[row].tell(KeeperInput::Limits(self.limits.limits));
        self.rows[row].tell(KeeperInput::Order(KeeperOrder::Hold { hold, source }));
    }

    /// Ends the holds that have expired, for example during a system call. Returns the time.
    pub(super) fn check_deadlines(&mut self) -> Instant {
        let now = clock::now();
        if now >= self.limits.valid_until {
            self.read_limits();
        }
        now
    }

    /// Tells all addresses the terms of the sources, if these have changed.
    pub(super) fn read_limits(&mut self) {
        let (limits, valid_until) = self.deadlines.limits();
        self.limits.valid_until = valid_until;
        if limits != self.limits.limits {
            (self.limits.limits, self.limits.are_new) = (limits, true);
            self.rows.iter_mut().for_each(|row| row.tell(KeeperInput::Limits(limits)));
        }
    }

    /// Starts a transaction if the fence needs one, and tells the deadlines what the addresses no
    /// longer need. Returns true if the addresses have something to do now.
    pub(super) fn update_fence(&mut self) -> bool {
        self.start_transaction();
        for source in HoldSource::ALL {
            let all = self.rows.iter().map(|row| &row.decisions);
            let mut users = all.filter(|address| address.uses_source(source)).peekable();
            if users.peek().is_none() {
                self.deadlines.update(|deadlines| deadlines.on_source_unused(source));
            } else if !self.limits.limits[source as usize].has_long_lifetime
                && !users.any(|address| address.has_long_lifetime())
            {
                self.deadlines.update(|deadlines| deadlines.on_lifetimes_short(source));
            }
        }
        self.read_limits();
        self.limits.are_new || self.deadlines.update(|deadlines| deadlines.needs_transaction())
    }

    fn start_transaction(&mut self) {
        let Self { rows, fence: Some(fence), deadlines, .. } = self else { return };
        // Before, so that the thread for the deadlines doesn't wait for it.
        let [update, clear] = [TransactionKind::Update, TransactionKind::Clear]
            .map(|kind| rows.iter().any(|row| row.decisions.needs_fence_change(kind)));
        let update = update || fence.sent_rules.as_ref() != Some(&fence.rules);
        let has_changes = |kind| if kind == TransactionKind::Clear { clear } else { update };
        let Some(transaction) = deadlines
            .update(|it| it.start_transaction(fence.has_tables, has_changes, clock::now()))
        else {
            return;
        };
        // A hold may have expired just now. Its address must not pass when the timer starts again.
        self.read_limits();
        let Self { rows, fence: Some(fence), worker, .. } = self else { return };
        rows.iter_mut().for_each(|row| row.decisions.start_fence_change(transaction.kind));
        let entry =
            |row: &super::AddressRow| Some((row.place.address, row.decisions.fence().next?));
        fence.sent_rules = Some(fence.rules.clone());
        fence.has_tables &= transaction.kind != TransactionKind::Recreate;
        worker.jobs.push(Job::Fence(FenceJob {
            rules: fence.rules.clone(),
            entries: rows.iter().filter_map(entry).collect(),
            timers: transaction.timers,
            is_complete: !fence.has_tables,
        }));
    }

    /// Handles an [`Outcome::Fence`](crate::worker::Outcome::Fence).
    pub(super) fn finish_transaction(&mut self, result: Option<nix::Result<()>>) {
        let (errno, has_succeeded) = (result.map(errno_of), result == Some(Ok(())));
        if let Some(fence) = &mut self.fence {
            fence.has_tables = has_succeeded || fence.has_tables && result.is_some();
        }
        let state = self.deadlines.update(|it| it.finish_transaction(errno, clock::now()));
        state.into_iter().for_each(|errno| self.lifecycle.on_fence_changed(errno));
        for source in HoldSource::ALL {
            let time = self.deadlines.update(|deadlines| deadlines.take_silence(source));
            if !time.is_zero() {
                self.lifecycle.queue_report(FromKeeper::FenceWasClosed { source, time });
            }
        }
        self.rows.iter_mut().for_each(|row| row.decisions.finish_fence_change(has_succeeded));
    }
}
