//! The completion files for shells, generated from the program's own error messages. `BLESS=1`
//! rewrites them.

use super::{root, run};
use std::process::Command;

/// Returns the names after `there are` in the error for an unknown command or flag.
fn listed_names(path: &[&str], strange: &str) -> Vec<String> {
    let (_, _, error) = run(&[path, &[strange]].concat());
    let names = error
        .lines()
        .next()
        .and_then(|line| line.split_once("there are "))
        .map(|(_, names)| names.to_owned());
    names
        .unwrap_or_default()
        .split(", ")
        .filter(|name| !name.is_empty())
        .map(str::to_owned)
        .collect()
}

/// Returns each command, longer ones first, with the words that can follow it.
fn table() -> Vec<(String, String)> {
    let mut all = Vec::new();
    for command in listed_names(&[], "zzzzzzzz") {
        let (_, help, _) = run(&[&command, "--help"]);
        let below = help
            .lines()
            .skip_while(|line| *line != "Commands:")
            .skip(1)
            .take_while(|line| line.starts_with("  "));
        let below: Vec<&str> = below
            .filter(|line| !line.starts_with("   "))
            .filter_map(|line| line.split_whitespace().next())
            .collect();
        for inner in &below {
            all.push((
                format!("{command} {inner} "),
                listed_names(&[&command, inner], "--zzzzzzzz").join(" "),
            ));
        }
        let words = if below.is_empty() {
            listed_names(&[&command], "--zzzzzzzz").join(" ")
        } else {
            below.join(" ")
        };
        all.push((format!("{command} "), words));
    }
    all
}

#[test]
fn completions_know_every_command_and_flag() {
    let (commands, table) = (listed_names(&[], "zzzzzzzz").join(" "), table());
    assert!(table.len() > 20 && table.iter().all(|(_, words)| !words.is_empty()), "{table:?}");
    let cases = |case: &dyn Fn(&str, &str) -> String| {
        table.iter().map(|(path, words)| case(path, words)).collect::<String>()
    };
    let about = "kube-vip; written by a test: BLESS=1 scripts/test completions";
    let bash = format!(
        "# Completions of {about}\n_kube_vip() {{\n    local words='{commands}'\n    case \"${{COMP_WORDS[*]:1:COMP_CWORD-1}} \" in\n{}    esac\n    \
         mapfile -t COMPREPLY < <(compgen -W \"$words\" -- \"${{COMP_WORDS[COMP_CWORD]}}\")\n}}\ncomplete -o default -F _kube_vip kube-vip\n",
        cases(&|path, words| format!("    '{path}'*) words='{words}' ;;\n"))
    );
    let zsh = format!(
        "#compdef kube-vip\n# Completions of {about}\nlocal all='{commands}'\ncase \"${{words[2,CURRENT-1]}} \" in\n{}esac\n\
         compadd -- ${{=all}}\n_files\n",
        cases(&|path, words| format!("('{path}'*) all='{words}' ;;\n"))
    );
    let fish = format!(
        "# Completions of {about}\nfunction __kube_vip\n    set -l before (commandline -opc)\n    set -l words {commands}\n    \
         switch \"$before[2..-1] \"\n{}    end\n    printf '%s\\n' $words\nend\ncomplete -c kube-vip -a '(__kube_vip)'\n",
        cases(&|path, words| format!("        case '{path}*'\n            set words {words}\n"))
    );
    for (name, text) in [("kube-vip.bash", bash), ("_kube-vip", zsh), ("kube-vip.fish", fish)] {
        let file = root().join("scripts/packaging/completions").join(name);
        if std::env::var_os("BLESS").is_some() {
            std::fs::write(&file, &text).expect("writable");
        }
        let there = std::fs::read_to_string(&file).unwrap_or_default();
        assert!(
            there == text,
            "{} is out of date: BLESS=1 scripts/test completions",
            file.display()
        );
    }
}

#[test]
fn bash_completes_commands_and_their_flags() {
    for (words, found) in [
        (&["kube-vip", "un"][..], "uninstall uncordon"),
        (&["kube-vip", "cordon", "--fo"], "--force"),
        (&["kube-vip", "start", "--hea"], "--health-check"),
    ] {
        let script = "source \"$0\"; COMP_WORDS=(\"$@\"); COMP_CWORD=$(($# - 1)); _kube_vip; echo \"${COMPREPLY[*]}\"";
        let out = Command::new("bash")
            .args(["-c", script])
            .arg(root().join("scripts/packaging/completions/kube-vip.bash"))
            .args(words)
            .output();
        let out = out.expect("bash, which the scripts need too");
        assert_eq!(
            String::from_utf8_lossy(&out.stdout).trim(),
            found,
            "{}",
            String::from_utf8_lossy(&out.stderr)
        );
    }
}
