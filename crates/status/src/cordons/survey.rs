//! The steps of `cordon --backend` and `uncordon --backend`: what each node says about the backends of a
//! name, and what follows from all answers together. Pure.

use crate::explanation::join_few;
use kube_vip_common::backend_name::BackendName;
use kube_vip_holds::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The command line does the waiting, so that any number of commands can wait at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackendStep {
    /// Take the backend out.
    Cordon(Consent),
    /// Ask whether it still has connections.
    WatchDrain,
    /// Reset its connections, and move its UDP sessions.
    Close,
    /// Lift its cordons.
    Uncordon,
    /// Ask whether it is up.
    WatchReturn,
}

/// What one node knows about the backends that a name stands for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackendSurvey {
    /// The load balancers that have these backends.
    pub balancers: BTreeSet<String>,
    /// Those of `balancers` in which no other backend works.
    pub dependent_balancers: BTreeSet<String>,
    /// Those of `balancers` that would cut their connections to switch to another backend.
    pub switching_balancers: BTreeSet<String>,
    /// Those of `balancers` that have no health check.
    pub unchecked_balancers: BTreeSet<String>,
    /// Those of `balancers` in which one of these backends is passive, as a replica is.
    pub passive_balancers: BTreeSet<String>,
    /// Open TCP connections.
    pub connections: u64,
    /// Open UDP sessions.
    pub sessions: u64,
    /// The cordons that apply to any of these backends.
    pub cordons: BTreeSet<BackendName>,
    /// The cordons that apply to any other backend.
    pub other_cordons: BTreeSet<BackendName>,
    /// Why one of these backends doesn't count as up yet.
    pub not_up_because: Option<String>,
    /// How long the slowest health check may take to find a working backend up, in seconds.
    pub rise_secs: u64,
    /// The node is deciding about a cordon of its own, so this answer may be outdated at once.
    #[serde(default)]
    pub is_cordoning: bool,
}

/// How far a command has come.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    /// For people, without a full stop.
    pub text: String,
    /// For how long since its start the command should wait. `None` if there is nothing to wait for.
    pub patience: Option<Duration>,
}

/// Why a cordon is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Objection {
    /// These load balancers would have no backend.
    LastBackend(String),
    /// These load balancers would cut connections.
    CutsConnections(String),
}

/// What the administrator accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Consent {
    /// `--force`: a load balancer may be left without a backend.
    pub force: bool,
    /// `--close`: connections may be cut.
    pub close: bool,
}

/// The answers of all nodes about one name.
#[derive(Debug)]
pub struct Surveys {
    /// What the nodes were asked about.
    pub backend: BackendName,
    /// The nodes that have answered.
    pub by_node: BTreeMap<NodeId, BackendSurvey>,
    /// The others.
    pub silent: Vec<NodeId>,
}

impl Surveys {
    fn unite<T: Clone + Ord>(&self, field: fn(&BackendSurvey) -> &BTreeSet<T>) -> Vec<T> {
        let all: BTreeSet<&T> = self.by_node.values().flat_map(field).collect();
        all.into_iter().cloned().collect()
    }

    fn add_up(&self, field: fn(&BackendSurvey) -> u64) -> u64 {
        self.by_node.values().map(field).fold(0, u64::saturating_add)
    }

    /// Returns true if a load balancer of any node has the backend.
    pub fn is_known(&self) -> bool {
        self.by_node.values().any(|survey| !survey.balancers.is_empty())
    }

    /// Returns why the backend must not be cordoned, if so.
    pub fn find_objection(&self, consent: Consent) -> Option<Objection> {
        let dependent = self.unite(|survey| &survey.dependent_balancers);
        if !dependent.is_empty() && !consent.force {
            return Some(Objection::LastBackend(join_few(&dependent)));
        }

        let switching = self.unite(|survey| &survey.switching_balancers);
        let would_cut = !switching.is_empty() && !consent.close;
        would_cut.then(|| Objection::CutsConnections(join_few(&switching)))
    }

    /// Returns which of the cordons `in_force` an `uncordon` lifts: all that concern no other backend,
    /// however they were written.
    pub fn list_cordons_to_lift(&self, mut in_force: Vec<BackendName>) -> Vec<BackendName> {
        let of_backend = self.unite(|survey| &survey.cordons);
        let of_others = self.unite(|survey| &survey.other_cordons);
        in_force.retain(|cordon| {
            self.backend.includes(cordon)
                || (of_backend.contains(cordon) && !of_others.contains(cordon))
        });
        in_force
    }

    /// Returns a cordon that still applies to the backend.
    pub fn find_cordon(&self) -> Option<BackendName> {
        self.unite(|survey| &survey.cordons).pop()
    }

    /// Says that the backend is cordoned now.
    pub fn describe_cordon(&self) -> Progress {
        let backend = &self.backend;
        let balancers = join_few(&self.unite(|survey| &survey.balancers));
        let mut text = format!(
            "{backend} is cordoned: it gets no new clients of {balancers} until `sudo kube-vip uncordon --backend {backend}`"
        );

        let switching = self.unite(|survey| &survey.switching_balancers);
        if !switching.is_empty() {
            text += &format!(". Its connections in {} are reset", join_few(&switching));
        }
        Progress::done(text)
    }

    /// Says whether the backend still has connections.
    pub fn describe_drain(&self, drain_timeout: Duration) -> Progress {
        let backend = &self.backend;
        let connections = self.add_up(|survey| survey.connections);
        if connections > 0 {
            let text = format!("{backend} still has {}", count(connections, "connection"));
            return self.name_silent_nodes(Progress { text, patience: Some(drain_timeout) });
        }

        let mut text = format!("{backend} has no connections");
        let sessions = self.add_up(|survey| survey.sessions);
        if sessions > 0 {
            text += &format!(", but {}, which `--close` moves", count(sessions, "UDP session"));
        }
        self.name_silent_nodes(Progress::done(text))
    }

    /// Says what the nodes have closed, given what they had just before.
    pub fn describe_closing(&self) -> Progress {
        let mut text = format!("{} has no clients", self.backend);
        let connections = self.add_up(|survey| survey.connections);
        if connections > 0 {
            text += &format!(", {} reset", count(connections, "connection"));
        }
        let sessions = self.add_up(|survey| survey.sessions);
        if sessions > 0 {
            text += &format!(", {} moved", count(sessions, "UDP session"));
        }
        self.name_silent_nodes(Progress::done(text))
    }

    /// Says whether all nodes see the backend up.
    pub fn describe_return(&self, drain_timeout: Duration) -> Progress {
        let backend = &self.backend;
        let mut late = self.by_node.iter().filter(|(_, survey)| survey.not_up_because.is_some());
        let nodes: Vec<&NodeId> = late.clone().map(|(node, _)| node).collect();
        if let Some(why) = late.find_map(|(_, survey)| survey.not_up_because.as_ref()) {
            let rise_secs = self.by_node.values().map(|survey| survey.rise_secs).max().unwrap_or(0);
            return self.name_silent_nodes(Progress {
                text: format!("{backend} isn't up on {}: {why}", join_few(&nodes)),
                patience: Some(drain_timeout.max(Duration::from_secs(rise_secs))),
            });
        }

        let unchecked = self.unite(|survey| &survey.unchecked_balancers);
        let passive = self.unite(|survey| &survey.passive_balancers);
        let text = if !self.is_known() {
            format!("no load balancer has {backend}")
        } else if !passive.is_empty() {
            format!("{backend} answers, but is passive in {}", join_few(&passive))
        } else if unchecked.is_empty() {
            format!("{backend} is up")
        } else {
            let balancers = join_few(&unchecked);
            format!("{backend} may not work yet: there is no `healthCheck` in {balancers}")
        };
        self.name_silent_nodes(Progress::done(text))
    }

    fn name_silent_nodes(&self, mut progress: Progress) -> Progress {
        if !self.silent.is_empty() {
            let nodes = join_few(&self.silent);
            progress.text += &format!(
                ". No answer from {nodes}: clients there aren't counted, and the order follows later"
            );
        }
        progress
    }
}

impl Progress {
    /// Returns the report of a step that is finished.
    pub const fn done(text: String) -> Self {
        Self { text, patience: None }
    }
}

fn count(number: u64, thing: &str) -> String {
    format!("{number} {thing}{}", if number == 1 { "" } else { "s" })
}
