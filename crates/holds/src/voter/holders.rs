//! Which node has each VIP on its interface, or had it last, according to the bids.
//!
//! This is for people, and for the next holder. Safety doesn't depend on it.

use super::MAX_VIPS;
use crate::{Bidder, Departure, Instant, NodeId, Reason, RunId, Stance};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Holders {
    tenures: BTreeMap<IpAddr, Tenure>,
}

/// The current or last hold of a VIP.
#[derive(Clone, Debug, Hash)]
struct Tenure {
    node: NodeId,
    run: RunId,
    /// Why the hold ends. [`Reason::Lost`] unless the holder has said otherwise.
    reason: Reason,
    ended_at: Option<Instant>,
    /// See [`Departure::unproven`].
    unproven: Duration,
}

impl Tenure {
    fn has_ended(&self) -> bool {
        self.ended_at.is_some()
    }
}

impl Holders {
    pub(crate) fn holder(&self, vip: IpAddr) -> Option<&NodeId> {
        self.current(vip).map(|tenure| &tenure.node)
    }

    fn current(&self, vip: IpAddr) -> Option<&Tenure> {
        self.tenures.get(&vip).filter(|tenure| !tenure.has_ended())
    }

    /// Returns how the last hold of a VIP has ended, or `None` if this voter hasn't seen it end.
    pub(crate) fn departure(&self, vip: IpAddr, now: Instant) -> Option<Departure> {
        let tenure = self.tenures.get(&vip)?;
        let ended_at = tenure.ended_at?;
        Some(Departure {
            node: tenure.node.clone(),
            reason: tenure.reason,
            ago: now - ended_at,
            unproven: tenure.unproven,
        })
    }

    /// Returns true if the last hold has ended because the holder lost its session or its quorum.
    pub(crate) fn was_cut_off(&self, vip: IpAddr) -> bool {
        let Some(tenure) = self.tenures.get(&vip) else { return false };
        tenure.has_ended() && matches!(tenure.reason, Reason::Lost | Reason::NoQuorum)
    }

    /// Records which node has a VIP, according to the bids. If several bidders claim to have the
    /// VIP, the one that was heard most recently is believed.
    pub(crate) fn update(
        &mut self,
        vip: IpAddr,
        bidders: &[Bidder],
        heard_at: impl Fn(RunId) -> Instant,
        proven_at: impl Fn(RunId) -> Instant,
        now: Instant,
    ) {
        let claimants = bidders.iter().filter(|bidder| self.accepts_claim(vip, bidder));
        let Some(holder) = claimants.max_by_key(|bidder| heard_at(bidder.run)) else {
            self.end_hold(vip, now);
            return;
        };

        // The hold hasn't ended yet. `Lost` is the reason to report if the holder later vanishes
        // without announcing that it is leaving.
        let mut tenure = Tenure {
            node: holder.node.clone(),
            run: holder.run,
            reason: Reason::Lost,
            ended_at: None,
            unproven: Duration::ZERO,
        };
        if let Stance::Leaving(reason) = holder.bid.stance {
            tenure.reason = reason;
            // Without a quorum, the hold counts as ended at once. The holder's deadline silences
            // the VIP, even if the removal takes longer.
            if reason == Reason::NoQuorum {
                tenure.ended_at = Some(now);
                tenure.unproven = now - proven_at(holder.run);
            }
        }
        self.tenures.insert(vip, tenure);
    }

    /// Returns true if a bid shows that its node has the VIP, and there is room to record that.
    fn accepts_claim(&self, vip: IpAddr, bidder: &Bidder) -> bool {
        match bidder.bid.stance {
            Stance::Holding => self.tenures.len() < MAX_VIPS || self.tenures.contains_key(&vip),
            // `Leaving` only counts from the recorded holder. A node also sends it when it releases
            // a VIP that it has acquired but never added.
            Stance::Leaving(_) => self.current(vip).is_some_and(|tenure| tenure.run == bidder.run),
            _ => false,
        }
    }

    /// Records that no node has the VIP any more. If the VIP was removed from the configuration,
    /// its record is deleted instead.
    fn end_hold(&mut self, vip: IpAddr, now: Instant) {
        let Some(tenure) = self.tenures.get_mut(&vip) else { return };
        if tenure.has_ended() {
            return;
        }

        if tenure.reason == Reason::Removed {
            self.tenures.remove(&vip);
        } else {
            tenure.ended_at = Some(now);
        }
    }

    /// Ends the holds of a process, and returns their VIPs.
    pub(crate) fn end_run(
        &mut self,
        run: RunId,
        last_seen: Instant,
        proven_at: Instant,
    ) -> Vec<IpAddr> {
        let mut vips = Vec::new();
        for (vip, tenure) in &mut self.tenures {
            if tenure.run == run && !tenure.has_ended() {
                tenure.ended_at = Some(last_seen);
                if tenure.reason.is_failure() {
                    tenure.unproven = last_seen - proven_at;
                }
                vips.push(*vip);
            }
        }
        vips
    }

    /// Forgets the past holders of the VIPs without bids.
    pub(crate) fn retain_departures(&mut self, has_bids: impl Fn(&IpAddr) -> bool) {
        self.tenures.retain(|vip, tenure| !tenure.has_ended() || has_bids(vip));
    }
}
