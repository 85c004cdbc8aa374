//! Renews the timers of the fence without a transaction, and without allocating memory.

use crate::decisions::{PerSource, Renewal, TimerEnd};
use crate::frames::build_renewals;
use crate::kernel::nft::syntax::LO;
use crate::kernel::nft::{ExpiryQuestion, Nft};
use crate::messages::HoldSource;
use crate::rules::fence::{FenceRules, TIMER_ELEMENTS, timer_set};
use kube_vip_sys::clock::{self, Instant};
use kube_vip_sys::packet::FrameSender;
use std::io;

#[derive(Debug)]
pub(crate) struct FenceRenewer {
    rules: FenceRules,
    sender: FrameSender,
    nft: Nft,
    /// For each of the [`TIMER_ELEMENTS`].
    questions: PerSource<[ExpiryQuestion; 3]>,
}

impl FenceRenewer {
    pub(crate) fn open(rules: &FenceRules) -> io::Result<Self> {
        let questions = HoldSource::ALL.map(|source| {
            TIMER_ELEMENTS.map(|(family, key)| {
                ExpiryQuestion::new(&rules.id(family), &timer_set(source), &key.to_be_bytes())
            })
        });
        Ok(Self { rules: rules.clone(), sender: FrameSender::open()?, nft: Nft::open(), questions })
    }

    /// Renews a source's timer in the fence by sending special frames over `lo`. Then asks the
    /// kernel when the timer ends. Returns `None` if the timer isn't running.
    pub(crate) fn renew(&mut self, renewal: Renewal) -> Option<TimerEnd> {
        let Renewal { source, timeout, families } = renewal;
        // The fence has a separate timer for each protocol. Each array below has one element per
        // protocol, in the order ARP, IPv4, IPv6.
        let uses_arp = families.ipv4;
        let are_used = [uses_arp, families.ipv4, families.ipv6];
        let frames = build_renewals(self.rules.renewal_token(source, timeout));
        let questions = &self.questions[source as usize];

        for (frame, is_used) in frames.iter().zip(are_used) {
            if is_used {
                // Sending fails if `lo` is down. The timer's end, read below, shows any failure.
                let _ = self.sender.send(LO, frame.as_bytes());
            }
        }

        // Find the earliest and the latest time at which any of the used timers may end.
        let mut end = TimerEnd { earliest: Instant::NEVER, latest: Instant::default() };
        for (question, is_used) in questions.iter().zip(are_used) {
            if is_used {
                // The kernel reads its timer at some moment between the question and the answer.
                let asked_at = clock::now();
                let left = self.nft.time_left(question)?;
                end.earliest = end.earliest.min(asked_at + left);
                end.latest = end.latest.max(clock::now() + left);
            }
        }
        Some(end)
    }
}
