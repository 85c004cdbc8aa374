//! Generates the keys in `docs/configuration.md` from the comments in `keys.rs`, and checks their
//! defaults and examples. `BLESS=1 scripts/test reference` writes the page.

use crate::{Config, ConfigOverrides, KeyOverride, check_text, diff};
use kube_vip_common::text::join_all;
use std::path::Path;

/// The page is written by hand, except between these two lines.
const BEGIN: &str = "<!-- Generated from crates/config/src/schema/keys.rs. Edit that file. -->\n";
const END: &str = "<!-- End of the generated part. -->\n";

const TOP_LEVEL: Section = Section { name: "FileKeys", title: "The file", prefix: "" };
const SECTIONS: [Section; 7] = [
    TOP_LEVEL,
    Section { name: "NodeKeys", title: "A node", prefix: "nodes." },
    Section { name: "VipKeys", title: "A VIP", prefix: "vip." },
    Section { name: "CheckKeys", title: "A health check", prefix: "healthCheck." },
    Section { name: "Hooks", title: "Hook programs", prefix: "hooks." },
    Section { name: "BalancerKeys", title: "A load balancer", prefix: "loadBalancers." },
    Section { name: "BackendKeys", title: "A backend", prefix: "loadBalancers.backends." },
];

const NEED_RESTART: [&str; 10] = [
    "clusterPort",
    "election",
    "interface",
    "kubeconfig",
    "leaseName",
    "loadBalancerClass",
    "services",
    "servicesLeaseName",
    "stateDir",
    "user",
];

/// The keys whose examples only the binary for Kubernetes accepts.
const NEED_KUBERNETES: [&str; 2] = ["election", "services"];

/// A struct in `keys.rs`, which is a section of the page.
struct Section {
    name: &'static str,
    title: &'static str,
    /// One place of the struct in a file, as `--set` spells it.
    prefix: &'static str,
}

impl Section {
    /// Returns the source of `keys.rs` before and after the line that begins the struct.
    fn split_source(&self) -> (&'static str, &'static str) {
        let declaration = format!("struct {} {{\n", self.name);
        include_str!("keys.rs").split_once(&declaration).expect(self.name)
    }

    fn comment(&self) -> String {
        let (before, _) = self.split_source();
        let (_, own_lines) = before.rsplit_once("\n\n").expect("a blank line before the struct");
        doc_comment(own_lines)
    }

    fn keys(&self) -> Vec<Key> {
        let (_, after) = self.split_source();
        let mut keys = Vec::new();
        let mut comment = String::new();

        for line in after.lines().take_while(|line| *line != "}") {
            comment += &doc_comment(line);
            let Some(field) = line.trim().strip_prefix("pub ") else { continue };

            let name = camel_case(before_colon(field));
            let path = format!("{}{name}", self.prefix);
            keys.push(Key { name, path, comment: std::mem::take(&mut comment) });
        }
        keys
    }
}

struct Key {
    name: String,
    /// The name after the prefix of its section, such as `healthCheck.tcp`.
    path: String,
    comment: String,
}

impl Key {
    /// Returns the rest of the comment's line `- LABEL: …`. Fails the test if there is none.
    fn fact(&self, label: &str) -> &str {
        let start = format!("- {label}: ");
        let fact = self.comment.lines().find_map(|line| line.strip_prefix(&start));
        fact.unwrap_or_else(|| panic!("the comment of {} needs a line `{start}…`", self.path))
    }

    fn example(&self) -> &str {
        leading_code(self.fact("Example")).expect("an example is in backticks")
    }

    /// Returns a whole file that contains the example.
    fn example_file(&self) -> String {
        let mut example = self.example().to_owned();
        let mut lines = vec!["vip: 192.168.0.100"];
        if NEED_KUBERNETES.contains(&&*self.path) {
            lines.push("kubeconfig: /a");
        } else {
            lines.push("nodes: [pi1:192.168.0.11, pi2:192.168.0.12]");
        }

        if self.path.starts_with("loadBalancers.") {
            lines.extend(["loadBalancers:", "-"]);
            lines.extend(["  listen: vip:80", "  backends: [web1]", "  healthCheck: http"]);
            example.insert_str(0, "  ");
        }

        lines.retain(|line| before_colon(line) != before_colon(&example));
        format!("{}\n{example}\n", lines.join("\n"))
    }

    /// Returns a link to the key's heading, with the anchor that GitHub gives it.
    fn link(&self) -> String {
        format!("[`{}`](#{})", self.name, self.path.replace('.', "").to_lowercase())
    }
}

/// Returns the text of the `///` lines in `source`.
fn doc_comment(source: &str) -> String {
    let lines = source.lines().filter_map(|line| line.trim().strip_prefix("///"));
    lines.flat_map(|line| [line.trim_start(), "\n"]).collect()
}

fn camel_case(field: &str) -> String {
    let mut words = field.split('_');
    let first = words.next().unwrap_or_default().to_owned();
    words.fold(first, |name, word| name + &word[..1].to_uppercase() + &word[1..])
}

fn before_colon(line: &str) -> &str {
    line.split(':').next().unwrap_or(line)
}

/// Returns what is between the first two backticks, if `text` begins with one.
fn leading_code(text: &str) -> Option<&str> {
    text.strip_prefix('`')?.split('`').next()
}

fn render_reference() -> String {
    let mut text = String::from("\n");
    for section in SECTIONS {
        let links = join_all(section.keys().iter().map(Key::link));
        text += &format!("- **{}:** {links}\n", section.title);
    }

    for section in SECTIONS {
        text += &format!("\n## {}\n\n{}", section.title, section.comment());
        for key in section.keys() {
            text += &format!("\n### `{}`\n\n{}", key.path, key.comment);
            if NEED_RESTART.contains(&&*key.path) {
                text += "- A change needs a restart.\n";
            }
        }
    }
    text + "\n"
}

#[test]
fn the_reference_is_up_to_date() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/configuration.md");
    let page = std::fs::read_to_string(&file).expect("the page exists");
    let (before, rest) = page.split_once(BEGIN).expect(BEGIN);
    let (found, after) = rest.split_once(END).expect(END);

    let wanted = render_reference();
    if std::env::var_os("BLESS").is_some() {
        let page = format!("{before}{BEGIN}{wanted}{END}{after}");
        std::fs::write(&file, page).expect("the page can be written");
    } else {
        assert!(found == wanted, "the page is out of date: run BLESS=1 scripts/test reference");
    }
}

#[test]
fn each_key_of_the_reference_has_a_description_a_type_a_default_and_an_example() {
    for key in SECTIONS.iter().flat_map(Section::keys) {
        let path = &key.path;
        for label in ["Type", "Default", "Example"] {
            assert_ne!(key.fact(label), "", "{path}");
        }

        assert!(key.comment.contains(".\n\n- Type: "), "{path} needs a sentence before its type");
        let sets_key = key.example().contains(&format!("{}: ", key.name));
        assert!(sets_key, "the example of {path} doesn't set that key");
    }
}

#[test]
fn the_examples_of_the_reference_are_accepted_without_a_warning() {
    for key in SECTIONS.iter().flat_map(Section::keys) {
        if NEED_KUBERNETES.contains(&&*key.path) && !crate::HAS_KUBERNETES {
            continue;
        }

        let text = key.example_file();
        let checked = check_text(Path::new(&key.path), &text, &ConfigOverrides::default())
            .unwrap_or_else(|error| panic!("{error}\n{text}"));
        assert!(checked.warnings.is_empty(), "{:?}\n{text}", checked.warnings);
    }
}

/// Loads the file of the node at 10.0.0.1, with a value for one more key.
fn load(text: &str, flag: Option<(&str, &str)>) -> Config {
    let values = flag.iter().map(|(key, value)| KeyOverride::flag(key, value)).collect();
    let overrides = ConfigOverrides { values, ..ConfigOverrides::default() };
    let checked = check_text(Path::new("f"), text, &overrides).unwrap_or_else(|e| panic!("{e}"));
    let config = checked.resolve(&[[10, 0, 0, 1].into()], None).expect("it is a").config;
    Config { overrides: ConfigOverrides::default(), ..config }
}

#[test]
fn the_defaults_in_the_comments_are_the_real_ones() {
    let text = "nodes: [{id: a, address: 10.0.0.1}, b:10.0.0.2]\nvip: {address: 10.0.0.9}\n\
        healthCheck: {http: /}\nloadBalancers: {listen: 80, backends: {address: web}}";
    for section in SECTIONS {
        for key in section.keys() {
            let Some(default) = leading_code(key.fact("Default")) else { continue };
            let path = &key.path;
            assert_eq!(load(text, Some((path, default))), load(text, None), "{path}");
        }
    }
}

/// Also shows that each key works as a flag.
#[test]
fn exactly_the_listed_keys_need_a_restart() {
    const LISTED: &str = "nodes: [a:10.0.0.1, b:10.0.0.2]\nvip: 10.0.0.9\ninterface: eth0";
    const FOUND: &str = "kubeconfig: /a\nservices: 10.0.0.200";
    for Key { name, .. } in TOP_LEVEL.keys() {
        let (text, value) = match &*name {
            "nodes" => (LISTED, "[{id: a, address: 10.0.0.1}, b:10.0.0.3]"),
            "vip" | "tiebreaker" | "lockAddress" => (LISTED, "10.0.0.8"),
            "prefer" | "interface" | "user" => (LISTED, "b"),
            "healthCheck" => (LISTED, "{tcp: 443}"),
            "hooks" => (LISTED, "{gained: [/bin/echo, a b]}"),
            "redirect" | "spread" | "statusPage" => (LISTED, "80"),
            "loadBalancers" => (LISTED, "{listen: vip:80, backends: web}"),
            "drainTimeout" | "lease" => (LISTED, "7s"),
            "secretFile" | "stateDir" | "kubeconfig" => (LISTED, "/b"),
            _ if !crate::HAS_KUBERNETES => continue,
            "services" => (FOUND, "[10.0.0.200, 10.0.0.202]"),
            "election" => (FOUND, "lease"),
            "leaseName" | "servicesLeaseName" | "loadBalancerClass" => (FOUND, "a/b"),
            "clusterPort" => (FOUND, "7"),
            name => panic!("add an example for {name}"),
        };
        let changes = diff::list_changes(&load(text, None), &load(text, Some((&name, value))));
        assert_ne!(changes, Ok(String::new()), "{name}");
        assert_eq!(changes.is_err(), NEED_RESTART.contains(&&*name), "{name}");
    }
}
