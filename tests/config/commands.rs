//! Commands of hooks and health checks that are written as one text.

use super::load;
use kube_vip_config::{ConfigOverrides, check_text};
use std::path::Path;
use std::process::Command;

const KEYS: [&str; 2] = ["hooks:\n  gained", "healthCheck:\n  command"];

fn file(key: &str, command: &str) -> String {
    format!("nodes: a\nvip: 10.0.0.9\n{key}: {command}\n")
}

/// Returns the program and the arguments of a hook.
fn words(command: &str) -> Vec<String> {
    load(&file(KEYS[0], command), &[]).expect(command).vips.remove(0).hooks.gained
}

#[test]
fn a_command_that_may_expect_a_shell_gets_a_warning() {
    for (command, is_suspect) in [
        ("/bin/a -x=1 b", false),
        ("[sh, -c, \"a 'b c' || d\"]", false),
        ("[a, '&&', b]", false),
        ("logger 'two words'", true),
        ("logger “two words”", true),
        ("[logger, \"“two words”\"]", false),
        ("[logger, „VIP“ ist umgezogen]", false),
        ("logger 'a && b' \"c | d\"", true),
        ("curl http://h/?a=1&b=2", true),
        ("grep -E a|b /etc/x", true),
        ("cut -d; -f1 /etc/x", true),
        ("find /run -exec ls {} ;", true),
        ("find /run -exec ls {} ; -quit", true),
        ("sh -c '/bin/a'", true),
    ] {
        for key in KEYS {
            let text = file(key, command);
            let checked = check_text(Path::new("f"), &text, &ConfigOverrides::default());
            let warnings = checked.expect(command).warnings.concat();
            assert_eq!(warnings.contains("no shell runs this command"), is_suspect, "{text}");
        }
    }
}

#[test]
fn a_command_that_needs_a_shell_is_refused_with_a_list_that_works() {
    for (command, output) in [
        ("echo a && echo b", "a\nb\n"),
        ("false || echo b", "b\n"),
        (r#"printf %s 'a "b\' | tr a ü | tail -c 3"#, r#""b\"#),
        ("echo a ; echo b", "a\nb\n"),
        ("echo a; echo b", "a\nb\n"),
        ("echo -n; echo b", "b\n"),
        ("echo a&&echo b", "a\nb\n"),
        ("false ||echo b", "b\n"),
        ("echo a |tr a b", "b\n"),
        ("echo a| tr a b", "b\n"),
        ("sh -e -c 'echo a'", "a\n"),
        ("|\n    echo a\n      echo b\n    echo c", "a\nb\nc\n"),
        ("echo a &", "a\n"),
        ("echo a > /dev/null", ""),
        ("echo a >/dev/null", ""),
        ("echo a 2>&1", "a\n"),
        ("cat < /dev/null", ""),
        ("sh -c 'echo a && echo b'", "a\nb\n"),
        ("/bin/sh -ec \"echo a\"", "a\n"),
        ("|\n    echo a\n\n    echo b", "a\nb\n"),
        ("|\r\n    echo a\r\n    false\r\n    echo b\r", "a\n"),
        ("|\n    echo \\\n      a\n    echo b", "a\nb\n"),
    ] {
        for key in KEYS {
            let error = load(&file(key, command), &[]).expect_err(command);
            let (_, list) = error.split_once("Otherwise write: ").expect(&error);

            let words = words(list);
            let done = Command::new(&words[0]).args(&words[1..]).output().expect("sh starts");
            assert_eq!(String::from_utf8_lossy(&done.stdout), output, "{error}");
        }
    }
}

#[test]
fn one_command_may_have_several_lines() {
    for command in [
        "|\n    a -b c",
        "\n    a\n    -b\n    c",
        ">\n    a\n    -b\n    c",
        ">-\n    a -b\n      c",
        "|\n    a\n    -b c",
        "|\n    a \\\n    -b \\\n    c",
        ">\n    a -b \\\n    c",
        "|\r\n    a -b \\\r\n    c\r",
    ] {
        assert_eq!(words(command), ["a", "-b", "c"], "{command}");
    }
}
