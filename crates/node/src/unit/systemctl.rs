//! A systemd unit together with its parts, the other units that belong to it.
//!
//! On Debian, `postgresql.service` runs nothing, and the server is `postgresql@15-main.service`.
//! `systemctl` passes a stop on to such a part, but doesn't wait for it, kill it or report that it
//! has failed. So this module asks systemd for the parts.

use crate::context::ProgramRunner;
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
const OTHER_PROPERTIES: &str = "Id,LoadState,ActiveState,Job,Type,ExecStop,RemainAfterExit,TriggeredBy,NRestarts,UnitFileState,FragmentPath,Transient";

/// Why a unit doesn't run, or hasn't stopped.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum UnitError {
    #[error(transparent)]
    Systemctl(#[from] ProgramError),
    /// With its `LoadState`.
    #[error("systemd can't load {0}: {1}")]
    Unusable(String, String),
    #[error("{unit} only starts {service}, and can't stop it")]
    EmptyShell { unit: String, service: String },
    #[error("kube-vip isn't allowed to manage {0}")]
    Forbidden(String),
    #[error("can't start {0}: {1}")]
    CantStart(String, Box<Self>),
    #[error("can't stop {0}: {1}")]
    CantStop(String, Box<Self>),
    /// `all` names the unit and its parts.
    #[error("{name} has failed")]
    Failed { name: String, all: String },
    #[error("{0} has ended")]
    Ended(String),
    #[error("{0} keeps restarting")]
    KeepsRestarting(String),
    #[error("{0} doesn't run. The VIP moves unless it is back within {1:?}")]
    Down(String, Duration),
    #[error("{0} is still starting")]
    StillStarts(String),
    #[error("{0} still runs after {1:?}")]
    StillRuns(String, Duration),
    #[error("the VIP is lost")]
    AddressLost,
}

impl UnitError {
    /// Returns the error and its remedy. Other nodes show it too, so it names the `machine`.
    pub fn explain(&self, machine: &str) -> String {
        let repair = |name: &str, command: &str| {
            format!(
                "`systemctl status {name}` shows why. After the repair, run `sudo systemctl {command}` there"
            )
        };
        let remedy = match self {
            _ if self.is_denied() => "run `sudo kube-vip allow`".to_owned(),
            Self::Unusable(..) => {
                "install or repair it, or correct the name in `systemdUnit`".to_owned()
            }
            Self::EmptyShell { unit, service } => {
                format!("write `systemdUnit: {service}`, or add `PartOf={unit}` to that unit")
            }
            Self::Failed { name, all } => repair(name, &format!("reset-failed {all}")),
            Self::Ended(name) | Self::KeepsRestarting(name) | Self::CantStart(name, _) => {
                repair(name, "restart kube-vip")
            }
            _ => return self.to_string(),
        };
        format!("{self}. On {machine}, {remedy}")
    }

    fn is_denied(&self) -> bool {
        match self {
            Self::CantStart(_, why) | Self::CantStop(_, why) => why.is_denied(),
            other => matches!(other, Self::Forbidden(_)),
        }
    }
}

/// The state of a unit with its parts.
#[derive(Debug, Default)]
pub(super) struct Observation {
    /// Why it can't be started at all.
    pub defect: Option<UnitError>,
    pub failed: Option<UnitError>,
    /// A part that hasn't ended.
    pub running: Option<String>,
    /// A part that should run and doesn't.
    pub down: Option<String>,
    /// systemd is about to start all of those.
    pub is_starting: bool,
    /// How often systemd has restarted parts by itself, and which one most often.
    pub restarts: u32,
    pub restarted: String,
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

    fn is_loaded(&self) -> bool {
        self.get("LoadState") == "loaded"
    }

    /// Returns true if it doesn't run, and isn't a command that is meant to end.
    fn is_down(&self) -> bool {
        let is_command = self.get("Type") == "oneshot" && self.get("RemainAfterExit") == "no";
        !is_command && !matches!(self.get("ActiveState"), "active" | "reloading" | "refreshing")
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
                    service.is_loaded() && service.units(&STARTED_BY).iter().all(is_member)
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
        self.properties().into_iter().flat_map(list).collect()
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

    /// Returns the members that systemd was asked about. The first one is the unit itself.
    fn properties(&self) -> Vec<&Properties> {
        self.members().iter().filter_map(|name| self.known.get(name)).collect()
    }

    fn observe(&self) -> Observation {
        let started = self.collect(|member| member.units(&STARTS));
        let mut seen =
            Observation { defect: self.find_defect(), is_starting: true, ..Observation::default() };
        let mut most_restarts = 0;
        // A part comes after its shell, and is the better one to name.
        for (n, member) in self.properties().into_iter().enumerate() {
            let (name, state) = (member.get("Id").to_owned(), member.settled_state());
            match state {
                Some("inactive") => {}
                Some("failed") => {
                    let all = self.members().join(" ");
                    seen.failed = Some(UnitError::Failed { name: name.clone(), all });
                }
                _ => seen.running = Some(name.clone()),
            }
            // Other parts may be started by hand, or on demand.
            let is_needed = started.contains(&name)
                && member.is_loaded()
                && member.get("TriggeredBy").is_empty();
            if (n == 0 || is_needed) && member.is_down() {
                seen.down = Some(name.clone());
                seen.is_starting &= state.is_none();
            }
            let restarts = member.get("NRestarts").parse().unwrap_or(0);
            seen.restarts = seen.restarts.saturating_add(restarts);
            if restarts > most_restarts {
                (most_restarts, seen.restarted) = (restarts, name);
            }
        }
        seen
    }

    /// Returns the members that start without the unit, usually at boot.
    fn find_enabled(&self) -> Vec<String> {
        let members = self.properties();
        let is_other = |id: &String| members.iter().all(|member| member.get("Id") != id);
        let enabled = members.iter().filter(|member| {
            member.get("UnitFileState") == "enabled"
                && member.units(&STARTED_BY).iter().any(is_other)
        });
        enabled.map(|member| member.get("Id").to_owned()).collect()
    }

    /// Returns a member that no lasting file defines. Whoever may start a unit of that name may also
    /// define it as a transient unit, together with others that run as root.
    fn find_without_file(&self) -> Option<String> {
        let has_file = |member: &Properties| {
            !member.get("FragmentPath").is_empty()
                && member.get("Transient") != "yes"
                && !matches!(member.get("Id").rsplit('.').next(), Some("slice" | "scope"))
        };
        let member = self.properties().into_iter().find(|it| it.is_loaded() && !has_file(it))?;
        Some(member.get("Id").to_owned())
    }

    /// Returns why the unit can't be used: it is missing, or stopping it would stop nothing.
    fn find_defect(&self) -> Option<UnitError> {
        if let Some(unit) = self.known.get(&self.unit).filter(|unit| !unit.is_loaded()) {
            return Some(UnitError::Unusable(self.unit.clone(), unit.get("LoadState").to_owned()));
        }
        let is_loaded = |name: &&String| self.known.get(*name).is_some_and(Properties::is_loaded);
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
    pub(crate) fn new(unit: &str, run_program: &'a ProgramRunner) -> Self {
        Self { run_program, graph: UnitGraph { unit: unit.to_owned(), known: BTreeMap::new() } }
    }

    /// Returns the real names of the unit and its parts, as far as they exist.
    pub(crate) fn names(&self) -> Vec<String> {
        let loaded = self.graph.properties().into_iter().filter(|member| member.is_loaded());
        loaded.map(|member| member.get("Id").to_owned()).collect()
    }

    /// Returns those of them that also start without the VIP.
    pub(crate) fn find_enabled(&self) -> Vec<String> {
        self.graph.find_enabled()
    }

    /// Returns one of them that is a slice, a scope or transient, or has no unit file.
    pub(crate) fn find_without_file(&self) -> Option<String> {
        self.graph.find_without_file()
    }

    /// Returns what the last [`Self::refresh`] has found.
    pub(crate) fn observe(&self) -> Observation {
        self.graph.observe()
    }

    /// Asks systemd for the parts and their states. One command is enough if there is no new part.
    pub(crate) async fn refresh(&mut self) -> Result<(), UnitError> {
        let keys = [&STOPS[..], &STARTS, &STARTED_BY, &[OTHER_PROPERTIES]].concat().join(",");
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
    /// The unit must not be started: it is missing, or couldn't be stopped.
    pub(crate) async fn prepare(&mut self) -> Result<(), UnitError> {
        self.refresh().await?;
        let _ = self.systemctl(&["reset-failed"], &self.graph.members(), COMMAND_TIMEOUT).await;
        self.graph.find_defect().map_or(Ok(()), Err)
    }

    /// Starts the unit, without waiting for it.
    pub(crate) async fn start(&self) -> Result<(), UnitError> {
        let unit = std::slice::from_ref(&self.graph.unit);
        self.systemctl(&["start", "--no-block"], unit, COMMAND_TIMEOUT).await.map(drop)
    }

    /// Returns the first of these units that this user may not manage. Changes nothing: systemd
    /// asks polkit first, and then refuses the mode `isolate` for a stop.
    pub(crate) async fn find_forbidden(&self, names: &[String]) -> Option<UnitError> {
        for name in names {
            let stop = ["stop", "--job-mode=isolate"];
            let result = self.systemctl(&stop, std::slice::from_ref(name), COMMAND_TIMEOUT).await;
            if let Err(why @ UnitError::Forbidden(_)) = result {
                return Some(why);
            }
        }
        None
    }

    /// Stops the unit, and waits until all its parts have ended.
    pub(crate) async fn stop(&mut self, timeout: Duration) -> Result<(), UnitError> {
        let deadline = runtime::now() + timeout;
        self.systemctl(&["stop"], &self.graph.to_stop(), timeout).await?;
        loop {
            self.refresh().await?;
            match self.observe().running {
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
    pub(crate) async fn kill(&self) {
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
        // systemctl explains that it isn't allowed in different words.
        let is_denial = |text: &str| text.contains("uthentication") || text.contains("denied");
        (self.run_program)(program).await.map_err(|why| match why {
            ProgramError::Failed { output, .. } if is_denial(&output) => {
                UnitError::Forbidden(units.join(", "))
            }
            why => why.into(),
        })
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
        assert!(defect.is_some_and(|it| it.explain("n1").contains("`systemdUnit: db.service`")));
        let defect = graph(&["app.target;Wants=db.target"]).find_defect();
        assert!(defect.is_some_and(|it| it.explain("n1").contains("`systemdUnit: db.target`")));
        let stops_itself = "app.service;Type=oneshot;ExecStop={ path=/bin/x };Wants=db.service";
        assert_eq!(graph(&[stops_itself, server]).find_defect(), None);
    }

    /// Returns what is seen if Debian's shell is active, and has this part.
    fn observe_part(part: &str) -> Observation {
        let shell = "app.service;Type=oneshot;RemainAfterExit=yes;ActiveState=active";
        graph(&[&format!("{shell};ConsistsOf=db.service x.service;Wants=db.service"), part])
            .observe()
    }

    #[test]
    fn a_failed_part_counts_unless_it_is_about_to_start() {
        let failed = observe_part("db.service;ActiveState=failed;Job=").failed;
        assert_eq!(failed.map(|it| it.to_string()).as_deref(), Some("db.service has failed"));
        assert_eq!(observe_part("db.service;ActiveState=failed;Job=7").failed, None);
    }

    #[test]
    fn a_part_is_down_if_the_unit_starts_it_and_it_is_meant_to_stay() {
        for (part, expected) in [
            ("db.service;ActiveState=active", None),
            ("db.service;ActiveState=reloading;Job=7", None),
            ("db.service;ActiveState=inactive", Some(false)),
            ("db.service;ActiveState=activating", Some(false)), // waits for `RestartSec=`
            ("db.service;ActiveState=activating;Job=7", Some(true)),
            ("db.service;ActiveState=inactive;Type=oneshot;RemainAfterExit=yes", Some(false)),
            ("db.service;ActiveState=inactive;Type=oneshot;RemainAfterExit=no", None),
            ("db.service;ActiveState=inactive;TriggeredBy=db.socket", None),
            ("db.service;ActiveState=inactive;LoadState=masked", None),
            ("x.service;ActiveState=inactive", None),
        ] {
            let seen = observe_part(part);
            assert_eq!(seen.down.map(|_| seen.is_starting), expected, "{part}");
        }
    }

    #[test]
    fn a_member_without_a_lasting_file_is_found() {
        for (part, is_found) in [
            ("a.service;FragmentPath=/a;Transient=no", false),
            ("a.service;LoadState=not-found", false),
            ("a.service;FragmentPath=/a;Transient=yes", true),
            ("a.mount;FragmentPath=", true),
            ("a.slice;FragmentPath=/a", true),
            ("a.scope;FragmentPath=/a", true),
        ] {
            let name = part.split(';').next().unwrap_or_default();
            let app = format!("app.service;FragmentPath=/app;BoundBy={name}");
            assert_eq!(graph(&[&app, part]).find_without_file().is_some(), is_found, "{part}");
            assert_eq!(graph(&[part]).find_without_file().is_some(), is_found, "{part}");
        }
    }

    #[test]
    fn a_member_that_another_unit_starts_is_enabled() {
        let app = graph(&[
            "app.target;ConsistsOf=a.service b.service;UnitFileState=disabled",
            "a.service;UnitFileState=enabled;WantedBy=app.target",
            "b.service;UnitFileState=enabled;WantedBy=app.target multi-user.target",
        ]);
        assert_eq!(app.find_enabled(), ["b.service"]);
    }
}
