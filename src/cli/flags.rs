//! Translates between the documented flags and those that argh supports.
//!
//! - Case and dashes don't matter in long flags.
//! - `--flag=value`, `-c=FILE` and `-cFILE` work. A switch may have `=true` or `=false`.

use super::args::CliArgs;
use argh::FromArgs;
use kube_vip_common::text::find_nearest;

/// Translates the arguments (without the program's name) for argh.
pub(super) fn normalize_args(args: &[String]) -> Vec<String> {
    let mut out = Vec::new();
    for arg in args {
        if let Some(long) = arg.strip_prefix("--") {
            let (name, value) = split_value(long);
            // `fold_flag_name` changes the name to lower case and removes all dashes. argh knows
            // `--health-check` only with the dash in the middle, so that dash is put back.
            let name = fold_flag_name(name).replace("healthcheck", "health-check");
            push_flag(format!("--{name}"), value, &mut out);
        } else if arg.starts_with('-') && arg.len() > 1 {
            expand_short_flags(&arg[1..], &mut out);
        } else {
            out.push(arg.clone());
        }
    }
    out
}

/// Splits `name=value`.
pub(super) fn split_value(flag: &str) -> (&str, Option<&str>) {
    match flag.split_once('=') {
        Some((name, value)) => (name, Some(value)),
        None => (flag, None),
    }
}

/// Appends a flag and its value to `out`. The values `true` and `false` mark a switch, which takes
/// no value in argh: with `true` only the flag is appended, and with `false` nothing.
fn push_flag(flag: String, value: Option<&str>, out: &mut Vec<String>) {
    match value {
        Some("false") => {}
        None | Some("true") => out.push(flag),
        Some(value) => out.extend([flag, value.to_owned()]),
    }
}

/// Expands one-letter flags, such as `-cFILE`. Several may follow one dash.
fn expand_short_flags(letters: &str, out: &mut Vec<String>) {
    let mut letters = letters.chars();
    while let Some(letter) = letters.next() {
        let rest = letters.as_str();
        let value = match rest.strip_prefix('=') {
            Some(value) => Some(value),
            // Only `-c` takes a value without `=`. After another letter, more flags follow.
            None if letter == 'c' && !rest.is_empty() => Some(rest),
            None => None,
        };
        let flag = match letter {
            'h' => "--help".to_owned(),
            'V' => "--version".to_owned(),
            _ => format!("-{letter}"),
        };

        push_flag(flag, value, out);
        if value.is_some() {
            return;
        }
    }
}

/// Returns the name in lower case and without dashes.
pub(super) fn fold_flag_name(name: &str) -> String {
    name.chars().filter(|letter| *letter != '-').flat_map(char::to_lowercase).collect()
}

/// Rewrites an error message of argh, with a suggestion for misspelled words.
pub(super) fn explain_error(args: &[&str], message: &str) -> String {
    if let Some(unknown) = message.strip_prefix("Unrecognized argument: ") {
        let unknown = unknown.trim_end();
        let understood: Vec<&str> =
            args.iter().copied().take_while(|word| *word != unknown).collect();
        if understood == ["node"] && !unknown.starts_with('-') {
            return explain_unknown_node_command(unknown);
        }
        return explain_unknown_word(unknown, &find_help(&understood));
    }

    if let Some(missing) = message.strip_prefix("Required positional arguments not provided:") {
        let first_missing = missing.split_whitespace().next().unwrap_or("word");
        let help = find_help(args);
        let usage = help.lines().next().unwrap_or_default();
        return format!("missing argument: {first_missing}. {usage}");
    }

    message.to_owned()
}

/// Returns the help of the command with which `args` begin.
fn find_help(args: &[&str]) -> String {
    let command = args.iter().copied().take_while(|word| !word.starts_with('-'));
    let help_args: Vec<&str> = command.chain(["--help"]).collect();

    // argh returns the help as an early exit.
    match CliArgs::from_args(&["kube-vip"], &help_args) {
        Err(exit) => exit.output,
        Ok(_) => String::new(),
    }
}

/// Explains an unknown word after `node`. Never suggests `recover`, which can cause split brain, and
/// is only a few letters away from `remove`.
fn explain_unknown_node_command(word: &str) -> String {
    match find_nearest(word, ["drain", "cleanup"]) {
        Some(nearest) => format!("unknown command {word}; did you mean {nearest}?"),
        None => format!(
            "unknown command {word}. To add or remove a node, edit `nodes` in the configuration; docs/operations.md has the steps. `sudo kube-vip status` lists the nodes"
        ),
    }
}

/// Explains an unknown flag or command.
fn explain_unknown_word(word: &str, help: &str) -> String {
    let is_flag = word.starts_with('-');
    let kind = if is_flag { "flag" } else { "command" };
    let names = list_help_names(help, if is_flag { "Options:" } else { "Commands:" });

    match find_nearest(word, names.iter().map(String::as_str)) {
        Some(nearest) => format!("unknown {kind} {word}; did you mean {nearest}?"),
        None if word.ends_with(".yaml") => format!("to choose a file, use -c {word}"),
        None if names.is_empty() => format!("unexpected argument {word:?}"),
        None => format!("unknown {kind} {word}; there are {}", names.join(", ")),
    }
}

/// Returns the names in a section of a help text, from lines like `  -c, --config      the
/// configuration …`.
fn list_help_names(help: &str, section: &str) -> Vec<String> {
    let after_heading = help.lines().skip_while(|line| *line != section).skip(1);

    let mut names = Vec::new();
    for line in after_heading {
        let Some(entry) = line.strip_prefix("  ") else { break };

        // The first column is empty if the line continues a description.
        let first_column = entry.split("  ").next().unwrap_or(entry);
        if let Some(longest) = first_column.split(", ").max_by_key(|name| name.len())
            && !longest.is_empty()
        {
            names.push(longest.to_owned());
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the arguments for argh, or the error message.
    fn run(line: &str) -> Result<String, String> {
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let args = crate::cli::compat::translate(&args).map_err(|failure| failure.to_string())?;
        let words: Vec<&str> = args.iter().map(String::as_str).collect();
        match CliArgs::from_args(&["kube-vip"], &words) {
            Err(early) if early.status.is_err() => Err(explain_error(&words, &early.output)),
            _ => Ok(args.join(" ")),
        }
    }

    #[test]
    fn all_spellings_lead_to_one() {
        for (line, want) in [
            ("start -c=f --LOG=5", "start -c f --log 5"),
            ("join --witness=true 10.0.0.1", "join --witness 10.0.0.1"),
            ("check --here=false", "check"),
            (
                "sample config --arp --lbBindToVip=false",
                "sample config --set loadBalancers.bindToVip=false",
            ),
            ("start --address 10.0.0.9 --Set=prefer=a,b", "start --vip 10.0.0.9 --set prefer=a,b"),
            ("check -h", "check --help"),
            ("handover -cf --TO=b", "handover -c f --to b"),
            ("cordon", "cordon"),
            ("reload -c f", "reload -c f"),
        ] {
            assert_eq!(run(line).as_deref(), Ok(want), "{line}");
        }
    }

    #[test]
    fn mistakes_get_a_suggestion() {
        for (line, expected) in [
            ("strat -c f", "unknown command strat; did you mean start?"),
            ("sample confg", "did you mean config?"),
            ("dance", "there are init, join, install"),
            ("node drian", "did you mean drain?"),
            ("start --intreface eth0", "did you mean --interface?"),
            ("uncordon -x", "unknown flag -x; there are --config, --help"),
            ("start --lbPort", "--lbPort needs a value"),
            ("start -c", "No value provided for option '-c'"),
            ("check config.yaml", "to choose a file, use -c config.yaml"),
            ("uninstall extra", "unexpected argument \"extra\""),
            ("handover 10.0.0.9 n2 -c f", "unexpected argument \"n2\""),
            ("cordon -c f --to b", "unknown flag --to"),
            ("sample", "One of the following subcommands must be present:"),
            ("join", "missing argument: node. Usage: kube-vip join"),
            ("start -é", "unknown flag -é"),
        ] {
            let message = run(line).expect_err(line);
            assert!(message.contains(expected), "{line}: {message}");
        }
    }
}
