//! Edits files and types commands, as docs/operations.md and the program's messages say.

use super::plan::node_of;
use super::site::{Site, VIPS};
use crate::nemesis::judge::{Check, Finding};
use lab::{secs, sh};
use std::time::Duration;

/// For how long a command may be refused, until the nodes have noticed what has happened.
const COMMAND_PATIENCE: Duration = secs(60);
const RETRY_PAUSE: Duration = secs(1);

pub struct Administrator {
    /// The machines in `nodes`.
    pub members: Vec<String>,
    /// The lines of the members' secret file.
    pub secrets: Vec<String>,
    lease: Duration,
}

/// Returns a new secret.
pub fn make_secret() -> String {
    sh("od -An -N32 -tx1 /dev/urandom | tr -d ' \n'")
}

/// Types `kube-vip WORDS` on a machine. Returns its output, which is the error if it fails.
fn type_command(site: &Site, name: &str, words: &[&str]) -> Result<String, String> {
    let result = site.machine(name).command(words);
    site.say(&format!("  {name}$ kube-vip {}: {result:?}", words.join(" ")));
    result
}

/// Repeats a command until it is no longer refused.
fn insist(site: &Site, mut attempt: impl FnMut() -> Result<String, String>) -> Result<(), Finding> {
    site.wait(Check::Heals, COMMAND_PATIENCE, || {
        let refusal = attempt().err()?;
        std::thread::sleep(RETRY_PAUSE);
        Some(format!("a command has not worked: {refusal}"))
    })
}

impl Administrator {
    pub fn new(members: Vec<String>, lease: Duration) -> Administrator {
        Administrator { members, secrets: vec![make_secret()], lease }
    }

    /// Returns the members that aren't among these machines.
    pub fn members_except(&self, machines: &[String]) -> Vec<String> {
        self.members.iter().filter(|member| !machines.contains(member)).cloned().collect()
    }

    /// Gives each member the present configuration and secrets. Former members keep theirs.
    pub fn write_files(&self, site: &Site) {
        let mut shared = String::from("nodes:\n");
        for member in &self.members {
            shared +=
                &format!("- {{id: {}, address: {}}}\n", node_of(member), site.address_of(member));
        }
        let [four, six] = VIPS;
        shared += &format!("vip: ['{four}', '{six}']\ninterface: eth0\n");
        shared += &format!("lease: {}ms\n", self.lease.as_millis());

        for member in &self.members {
            let machine = site.machine(member);
            let secret_file = format!("{}/etc/secret", machine.disk);
            sh(&format!("umask 077; echo '{}' > {secret_file}", self.secrets.join("\n")));

            let text = format!("{shared}secretFile: {secret_file}\n");
            machine.write_file(&text).expect("the disk has room");
        }
    }

    /// Writes the files, and reloads them on the members that run.
    pub fn reload(&self, site: &Site) -> Result<(), Finding> {
        self.write_files(site);
        for member in self.members.iter().filter(|member| site.started_at(member).is_some()) {
            insist(site, || type_command(site, member, &["reload"]))?;
        }
        Ok(())
    }

    pub fn cordon(&self, site: &Site, machine: &str) -> Result<(), Finding> {
        insist(site, || type_command(site, machine, &["cordon"]))
    }

    /// Lets the members go on without machines that are off.
    pub fn go_on_alone(&self, site: &Site, member: &str) -> Result<(), Finding> {
        insist(site, || self.recover(site, member))
    }

    /// Types `node recover` where the advice of a member's `status` says, or else on that member.
    pub fn follow_advice(&self, site: &Site, member: &str, advice: &str) -> Result<String, String> {
        // `status` begins the problems of other nodes with `on n2:`.
        let named_by = |pattern: fn(&str) -> String| {
            self.members.iter().find(|name| advice.contains(&pattern(node_of(name))))
        };
        let named = named_by(|node| format!("node recover` on {node}"))
            .or_else(|| named_by(|node| format!("on {node}:")))
            .filter(|name| *name != member);

        match named {
            Some(other) => self.recover(site, other).or_else(|_| self.recover(site, member)),
            None => self.recover(site, member),
        }
    }

    /// Types `node recover` on a member, and then on the one that its refusal names. The caller
    /// must know that all machines which the members can't reach are off.
    fn recover(&self, site: &Site, member: &str) -> Result<String, String> {
        const RECOVER: [&str; 3] = ["node", "recover", "--yes"];

        let refusal = match type_command(site, member, &RECOVER) {
            Err(refusal) if refusal.contains("node recover") => refusal,
            result => return result,
        };

        let words: Vec<&str> = refusal.split(|letter: char| !letter.is_alphanumeric()).collect();
        let is_named = |other: &&String| *other != member && words.contains(&node_of(other));
        match self.members.iter().find(is_named) {
            Some(other) => type_command(site, other, &RECOVER),
            None => Err(refusal),
        }
    }
}
