//! Decides when the log reports that a VIP has no holder, or is at risk. Pure.

use crate::NodeStatus;
use crate::explanation::{SETTLING_SECS, STUCK_ADVICE, describe_address, format_elapsed};
use crate::redundancy::Redundancy;
use kube_vip_common::text::to_printable;
use log::Level;
use std::collections::BTreeMap;

/// The log reports that the loss of a machine would be an outage after this many seconds. A restart
/// of another node is shorter.
const OUTLOOK_DELAY_SECS: u64 = 60;

/// Maximum number of log lines at once. Thousands of VIPs can lose their holder together.
const MAX_ALARM_LINES: usize = 20;

/// Decides when to log that a VIP has no holder, that it has one again, and that the nodes
/// can't agree on changes. Each is logged once.
#[derive(Debug, Default)]
pub struct HolderAlarm {
    /// VIPs that were reported without a holder, and since when they had none.
    without_holder: BTreeMap<String, u64>,
    stuck: bool,
    /// What would happen if a machine failed, and since when that is so.
    redundancy: Option<(Redundancy, u64)>,
    /// The last redundancy in the log. Initially, nothing is wrong.
    logged_redundancy: Option<Redundancy>,
}

impl HolderAlarm {
    /// Returns the new messages for the log.
    pub fn update(&mut self, s: &NodeStatus) -> Vec<(Level, String)> {
        let mut messages = Vec::new();
        if s.stuck && !self.stuck {
            messages.push((Level::Warn, STUCK_ADVICE.to_owned()));
        }
        self.stuck = s.stuck;
        messages.extend(self.update_redundancy(s));
        for a in &s.vips {
            match (&a.holder, a.nobody_since) {
                (Some(holder), _) => {
                    if let Some(since) = self.without_holder.remove(&a.address) {
                        let duration = format_elapsed(s.at.saturating_sub(since) * 1000);
                        // Other nodes may have known the holder the whole time.
                        messages.push((
                            Level::Info,
                            format!(
                                "{} is on {holder}. For {duration}, this node didn't know who had it",
                                a.address
                            ),
                        ));
                    }
                }
                (None, Some(since))
                    if s.at >= since + SETTLING_SECS
                        && !self.without_holder.contains_key(&a.address) =>
                {
                    self.without_holder.insert(a.address.clone(), since);
                    messages.push((Level::Warn, to_printable(&describe_address(s, a))));
                }
                _ => {}
            }
        }
        if messages.len() > MAX_ALARM_LINES {
            let more = messages.len() - MAX_ALARM_LINES;
            messages.truncate(MAX_ALARM_LINES);
            let text = format!("and {more} more lines like these: see `kube-vip status`");
            messages.push((Level::Info, text));
        }
        messages
    }

    /// Returns the redundancy if it has changed for good. A node that restarts is no news.
    fn update_redundancy(&mut self, s: &NodeStatus) -> Option<(Level, String)> {
        let redundancy = s.redundancy.as_ref()?;
        let since = match &self.redundancy {
            Some((known, since)) if known == redundancy => *since,
            _ => s.at,
        };
        self.redundancy = Some((redundancy.clone(), since));
        let was_safe = self.logged_redundancy.as_ref().is_none_or(|logged| logged.is_safe);
        if s.at < since + OUTLOOK_DELAY_SECS
            || self.logged_redundancy.as_ref() == Some(redundancy)
            || was_safe && redundancy.is_safe
        {
            return None;
        }
        self.logged_redundancy = Some(redundancy.clone());
        let level = if redundancy.is_safe { Level::Info } else { Level::Warn };
        Some((level, to_printable(&redundancy.text)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_status::tests::{healthy, judged};

    #[test]
    fn a_weakness_is_logged_once_it_lasts_and_so_is_its_end() {
        let mut alarm = HolderAlarm::default();
        let mut update = |at, is_safe| {
            let text = if is_safe { "survives" } else { "if pi1 fails" };
            let redundancy = Some(Redundancy { is_safe, text: text.into() });
            let s = NodeStatus { at, redundancy, ..healthy("a") };
            alarm.update(&s).into_iter().map(|(_, text)| text).collect::<String>()
        };
        let expected = [
            (0, true, ""),
            (100, true, ""),
            (101, false, ""),
            (130, true, ""), // a restart
            (131, false, ""),
            (190, false, ""),
            (191, false, "if pi1 fails"),
            (900, false, ""),
            (901, true, ""),
            (961, true, "survives"),
            (999, true, ""),
        ];
        for (at, is_safe, logged) in expected {
            assert_eq!(update(at, is_safe), logged, "at {at}");
        }
    }

    #[test]
    fn a_missing_holder_is_logged_once_and_so_is_its_end() {
        let mut alarm = HolderAlarm::default();
        let held = healthy("abc");
        let mut lost = judged(&held);
        (lost.vips[0].holder, lost.vips[0].nobody_since) = (None, Some(1000));
        lost.at = 1004;
        assert_eq!(
            (alarm.update(&held), alarm.update(&lost)),
            (vec![], vec![]),
            "this may be a start or a failover"
        );
        lost.at = 1005;
        let messages = alarm.update(&lost);
        assert!(
            messages.len() == 1
                && messages[0].0 == Level::Warn
                && messages[0].1.contains("NOBODY HOLDS IT for 5 s"),
            "{messages:?}"
        );
        lost.at = 2000;
        assert_eq!(alarm.update(&lost), []);
        assert_eq!(
            alarm.update(&held),
            [(
                Level::Info,
                "10.0.0.100 is on a. For 20 s, this node didn't know who had it".to_owned()
            )]
        );
        assert_eq!(alarm.update(&held), []);
    }
}
