//! A systemd unit together with its parts, the other units that belong to it.
//!
//! On Debian, `postgresql.service` runs nothing, and the server is `postgresql@15-main.service`.
//! `systemctl` passes a stop on to such a part, but doesn't wait for it, kill it or report that it
//! has failed. So this module asks systemd for the parts.

use crate::ProgramRunner;
use kube_vip_sys::programs::{ProgramError, ProgramSpec};
use kube_vip_sys::runtime;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a command to systemd may take. Killed processes may have much memory to free.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to check whether all parts have ended.
const END_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The properties that list the units which systemd stops together with this one.
const STOPS: [&str; 3] = ["ConsistsOf", "BoundBy", "PropagatesStopTo"];
/// The properties that list the units which this one starts.
const STARTS: [&str; 4] = ["Wants", "Requires", "BindsTo", "Upholds"];
/// The properties that list the units which start this one. Those in `BoundBy` are its parts.
const STARTED_BY: [&str; 3] = ["WantedBy", "RequiredBy", "UpheldBy"];
const OTHER_PROPERTIES: [&str; 6] = ["Id", "LoadState", "ActiveState", "Job", "Type", "ExecStop"];

/// Why a unit doesn't run, or hasn't stopped.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum UnitError {
    #[error(transparent)]
    Systemctl(#[from] ProgramError),
    #[error(
        "{unit} only starts {service}, and can't stop it. Write `unit: {service}`, or add `PartOf={unit}` to that unit"
    )]
    EmptyShell { unit: String, service: String },
    /// `all` names the unit and its parts.
    #[error(
        "{name} has failed. `systemctl status {name}` shows why. After the repair, run `sudo systemctl reset-failed {all}`"
    )]
    Failed { name: String, all: String },
    #[error("{0} still runs after {1:?}")]
    StillRuns(String, Duration),
    #[error("the address is lost")]
    AddressLost,
}

/// What `systemctl show` prints about one unit.
#[derive(Clone, Debug, Default)]
struct Properties(String);

impl Properties {
    fn get(&self, key: &str) -> &str {
        let mut values = self.0.lines().filter_map(|line| line.split_once('='));
        values.find(|(name, _)| *name == key).map_or("", |(_, value)| value)
    }

    /// Returns the units in these properties. systemctl quotes names that contain a backslash.
    fn units(&self, keys: &[&str]) -> Vec<String> {
        let words = keys.iter().flat_map(|key| self.get(key).split_whitespace());
        words.map(|word| word.trim_matches('"').replace("\\\\", "\\")).collect()
    }

    /// If the unit has no process of its own to stop, returns the services that it starts.
    fn services_of_shell(&self) -> Vec<String> {
        let is_shell = self.get("Id").ends_with(".target")
            || self.get("Type") == "oneshot" && self.get("ExecStop").is_empty();
        let started = self.units(&STARTS).into_iter();
        started.filter(|name| is_shell && name.ends_with(".service")).collect()
    }

    /// Returns the unit's state, unless systemd is about to change it.
    fn settled_state(&self) -> Option<&str> {
        self.get("Job").is_empty().then(|| self.get("ActiveState"))
    }
}

/// What systemd has said about a unit, and about those that may belong to it.
#[derive(Clone, Debug)]
struct UnitGraph {
    unit: String,
    known: BTreeMap<String, Properties>,
}

impl UnitGraph {
    /// Returns the unit and its parts: what systemd stops with one of them, and the services that
    /// only run because one of them, an empty shell, starts them.
    fn members(&self) -> Vec<String> {
        let mut members = vec![self.unit.clone()];
        loop {
            let known = || members.iter().filter_map(|name| self.known.get(name));
            let is_member = |id: &String| known().any(|member| member.get("Id") == id);
            let has_no_other_use = |name: &String| {
                self.known.get(name).is_some_and(|service| {
                    service.get("LoadState") == "loaded"
                        && service.units(&STARTED_BY).iter().all(is_member)
                })
            };
            let stopped = known().flat_map(|member| member.units(&STOPS));
            let started = known().flat_map(Properties::services_of_shell).filter(has_no_other_use);
            let next = stopped.chain(started).find(|name| !members.contains(name));
            match next {
                Some(name) => members.push(name),
                None => return members,
            }
        }
    }

    /// Returns a list of units from the properties of each member.
    fn collect(&self, list: impl Fn(&Properties) -> Vec<String>) -> Vec<String> {
        self.members().iter().filter_map(|name| self.known.get(name)).flat_map(list).collect()
    }

    /// Returns the units that may be members, and that systemd wasn't asked about yet.
    fn unknown(&self) -> Vec<String> {
        let mut names = [self.members(), self.collect(Properties::services_of_shell)].concat();
        names.retain(|name| !self.known.contains_key(name));
        names
    }

    /// Returns the members that need a command to stop. systemd stops the others with them.
    fn to_stop(&self) -> Vec<String> {
        let followers = self.collect(|member| member.units(&STOPS));
        let mut names = self.members();
        names.retain(|name| *name == self.unit || !followers.contains(name));
        names
    }

    fn find_member(&self, has_state: impl Fn(Option<&str>) -> bool) -> Option<String> {
        let state = |name: &String| self.known.get(name).and_then(Properties::settled_state);
        self.members().into_iter().find(|name| has_state(state(name)))
    }

    /// Returns why the unit can't be used: it is a shell, and stopping it would stop nothing.
    fn find_defect(&self) -> Option<UnitError> {
        let is_loaded = |name: &&String| {
            self.known.get(*name).is_some_and(|service| service.get("LoadState") == "loaded")
        };
        let (unit, services) = (&self.unit, self.collect(Properties::services_of_shell));
        // A target may also start its services through another target, or through a socket.
        let others = self.collect(|member| member.units(&STARTS));
        let others = others.iter().filter(|name| !name.ends_with(".service"));
        let mut started =
            services.iter().filter(is_loaded).chain(others.filter(|_| unit.ends_with(".target")));
        let service = started.next().filter(|_| self.members().len() == 1)?;
        Some(UnitError::EmptyShell { unit: unit.clone(), service: service.clone() })
    }
}

/// Starts, watches, stops and kills a unit with all its parts.
pub(super) struct WholeUnit<'a> {
    run_program: &'a ProgramRunner,
    graph: UnitGraph,
}

impl<'a> WholeUnit<'a> {
    /// The parts are known after the first [`Self::refresh`].
    pub fn new(unit: &str, run_program: &'a ProgramRunner) -> Self {
        Self { run_program, graph: UnitGraph { unit: unit.to_owned(), known: BTreeMap::new() } }
    }

    pub fn name(&self) -> &str {
        &self.graph.unit
    }

    /// Asks systemd for the parts and their states. One command is enough if there is no new part.
    pub async fn refresh(&mut self) -> Result<(), UnitError> {
        let keys = [&STOPS[..], &STARTS, &STARTED_BY, &OTHER_PROPERTIES].concat().join(",");
        let show = ["show", &format!("--property={keys}")];
        let mut graph = UnitGraph { unit: self.graph.unit.clone(), known: BTreeMap::new() };
        let mut names = self.graph.members();
        while !names.is_empty() {
            let output = self.systemctl(&show, &names, COMMAND_TIMEOUT).await?;
            let mut blocks = output.split("\n\n").map(|block| Properties(block.to_owned()));
            let answers = names.into_iter().map(|name| (name, blocks.next().unwrap_or_default()));
            graph.known.extend(answers);
            names = graph.unknown();
        }
        self.graph = graph;
        Ok(())
    }

    /// Makes systemd forget that parts have failed earlier, or were started too often.
    ///
    /// # Errors
    /// The unit must not be started, because it couldn't be stopped.
    pub async fn prepare(&mut self) -> Result<(), UnitError> {
        self.refresh().await?;
        let _ = self.systemctl(&["reset-failed"], &self.graph.members(), COMMAND_TIMEOUT).await;
        self.graph.find_defect().map_or(Ok(()), Err)
    }

    /// Starts the unit, without waiting for it.
    pub async fn start(&self) -> Result<(), UnitError> {
        let unit = std::slice::from_ref(&self.graph.unit);
        self.systemctl(&["start", "--no-block"], unit, COMMAND_TIMEOUT).await.map(drop)
    }

    /// Sends the parts a signal without an effect. The error shows if that isn't allowed.
    pub async fn try_signal(&self) -> Result<(), UnitError> {
        match &self.graph.members()[1..] {
            [] => Ok(()),
            parts => {
                self.systemctl(&["kill", "--signal=CONT"], parts, COMMAND_TIMEOUT).await.map(drop)
            }
        }
    }

    /// Returns why the unit is unusable, according to the last [`Self::refresh`].
    pub fn problem(&self) -> Option<UnitError> {
        let failed = self.graph.find_member(|state| state == Some("failed"));
        let failed =
            failed.map(|name| UnitError::Failed { name, all: self.graph.members().join(" ") });
        failed.or_else(|| self.graph.find_defect())
    }

    /// Stops the unit, and waits until all its parts have ended.
    pub async fn stop(&mut self, timeout: Duration) -> Result<(), UnitError> {
        let deadline = runtime::now() + timeout;
        self.systemctl(&["stop"], &self.graph.to_stop(), timeout).await?;
        loop {
            self.refresh().await?;
            match self.graph.find_member(|state| !matches!(state, Some("inactive" | "failed"))) {
                None => return Ok(()),
                Some(name) if runtime::now() >= deadline => {
                    return Err(UnitError::StillRuns(name, timeout));
                }
                Some(_) => runtime::sleep(END_CHECK_INTERVAL).await,
            }
        }
    }

    /// Kills the known parts. systemd doesn't restart them (`Restart=`), because it is already
    /// stopping them. The commands also fail if there is nothing to kill, so they have no result.
    pub async fn kill(&self) {
        let (to_stop, members) = (self.graph.to_stop(), self.graph.members());
        let _ = self.systemctl(&["stop", "--no-block"], &to_stop, COMMAND_TIMEOUT).await;
        let _ = self.systemctl(&["kill", "--signal=KILL"], &members, COMMAND_TIMEOUT).await;
    }

    async fn systemctl(
        &self,
        verb: &[&str],
        units: &[String],
        timeout: Duration,
    ) -> Result<String, UnitError> {
        let words = [&["systemctl"], verb, &["--"]].concat().into_iter().map(str::to_owned);
        let command = words.chain(units.iter().cloned()).collect();
        let program = ProgramSpec { command, user: None, variables: Vec::new(), timeout };
        Ok((self.run_program)(program).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each unit is one line here, with `;` between its properties. The first one is the named one.
    fn graph(units: &[&str]) -> UnitGraph {
        let properties =
            |unit: &&str| Properties(format!("Id={};LoadState=loaded", unit).replace(';', "\n"));
        let units: Vec<Properties> = units.iter().map(properties).collect();
        let known = units.iter().map(|unit| (unit.get("Id").to_owned(), unit.clone())).collect();
        UnitGraph { unit: units[0].get("Id").to_owned(), known }
    }

    #[test]
    fn parts_are_what_stops_with_a_unit_and_what_only_a_shell_starts() {
        let app = graph(&[
            "app.target;ConsistsOf=db.service;Wants=db.service web.service docker.service time.target",
            r#"db.service;WantedBy=app.target;BoundBy="pool@a\\x2db.service";Wants=log.service"#,
            r"pool@a\x2db.service",
            "web.service;WantedBy=app.target;BoundBy=side.service",
            "side.service",
            "docker.service;WantedBy=app.target multi-user.target",
        ]);
        assert_eq!(
            app.members(),
            ["app.target", "db.service", r"pool@a\x2db.service", "web.service", "side.service"]
        );
        assert_eq!(app.to_stop(), ["app.target", "web.service"]);
        assert_eq!((app.unknown(), app.find_defect()), (vec![], None));
    }

    #[test]
    fn a_shell_that_can_stop_nothing_is_refused() {
        let server = "db.service;WantedBy=app.service multi-user.target";
        let defect = graph(&["app.service;Type=oneshot;Wants=db.service", server]).find_defect();
        assert!(defect.is_some_and(|it| it.to_string().contains("`unit: db.service`")));
        let defect = graph(&["app.target;Wants=db.target"]).find_defect();
        assert!(defect.is_some_and(|it| it.to_string().contains("`unit: db.target`")));
        let stops_itself = "app.service;Type=oneshot;ExecStop={ path=/bin/x };Wants=db.service";
        assert_eq!(graph(&[stops_itself, server]).find_defect(), None);
    }

    #[test]
    fn a_failed_part_counts_unless_it_is_about_to_start() {
        let failed = |part: &str| {
            graph(&["app.service;ActiveState=active;ConsistsOf=db.service", part])
                .find_member(|state| state == Some("failed"))
        };
        assert_eq!(failed("db.service;ActiveState=failed;Job="), Some("db.service".into()));
        assert_eq!(failed("db.service;ActiveState=failed;Job=7"), None);
    }
}
