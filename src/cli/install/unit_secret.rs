//! A secret that systemd passes to the unit, as a credential or in its environment. Commands that
//! an administrator types don't get it.

use super::systemd::{self, UNIT_NAME};
use kube_vip_common::secret::{self, CREDENTIAL_NAME, ClusterSecret, SECRET_ENV_VAR};
use kube_vip_config::Config;
use kube_vip_preflight::SecretPlace;
use std::fs;
use std::io::ErrorKind;

/// Returns where the unit would find the secret for this configuration.
pub(in crate::cli) fn find_secret_place(config: &Config) -> SecretPlace {
    if config.secret_file.is_none() && passes_secret(&systemd::ask(&["cat", UNIT_NAME])) {
        SecretPlace::Unit
    } else {
        SecretPlace::Readable
    }
}

/// Returns the secrets that systemd has passed to the running service. Needs root.
pub(in crate::cli) fn read_unit_secrets() -> Option<Vec<ClusterSecret>> {
    let process = format!("/proc/{}", systemd::main_pid()?);
    let environment = fs::read(format!("{process}/environ")).ok()?;
    let environment = String::from_utf8_lossy(&environment);
    let variable = |name: &str| {
        environment.split('\0').find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='))
    };

    // The path doesn't come from the environment, which the service could have changed.
    let credential = fs::read_to_string(format!("/run/credentials/{UNIT_NAME}/{CREDENTIAL_NAME}"));
    let text = credential.as_deref().ok().or_else(|| variable(SECRET_ENV_VAR))?;
    secret::parse_secrets(text, UNIT_NAME).ok()
}

/// Returns true if the text of a unit has a setting for the secret; see systemd.exec(5).
fn passes_secret(unit: &str) -> bool {
    // A backslash continues a line.
    let unit = unit.replace("\\\n", " ");

    let mut keys_with_secret = Vec::new();
    for (key, value) in unit.lines().filter_map(|line| line.split_once('=')) {
        let (key, value) = (key.trim(), value.trim());
        if value.is_empty() {
            // An empty value undoes the earlier lines with this key.
            keys_with_secret.retain(|earlier| *earlier != key);
        } else if is_setting_for_secret(key, value) {
            keys_with_secret.push(key);
        }
    }
    !keys_with_secret.is_empty()
}

fn is_setting_for_secret(key: &str, value: &str) -> bool {
    match key {
        "LoadCredential"
        | "LoadCredentialEncrypted"
        | "SetCredential"
        | "SetCredentialEncrypted" => value.split(':').next() == Some(CREDENTIAL_NAME),
        // The value is a name, a prefix with `*`, or `NAME:NEW_NAME`.
        "ImportCredential" => match value.strip_suffix('*') {
            Some(prefix) => CREDENTIAL_NAME.starts_with(prefix),
            None => value.rsplit(':').next() == Some(CREDENTIAL_NAME),
        },
        "Environment" => value.split_whitespace().any(assigns_secret),
        "PassEnvironment" => value.split_whitespace().any(|name| name == SECRET_ENV_VAR),
        "EnvironmentFile" => may_have_secret(value.trim_start_matches('-')),
        _ => false,
    }
}

fn may_have_secret(environment_file: &str) -> bool {
    let is_pattern = environment_file.contains(['*', '?', '[', '%']);
    match fs::read_to_string(environment_file) {
        Ok(text) => text.lines().any(assigns_secret),
        Err(error) => is_pattern || error.kind() != ErrorKind::NotFound,
    }
}

/// Returns true for a text like `vip_secret=…`, with or without quotes.
fn assigns_secret(text: &str) -> bool {
    let Some((name, value)) = text.split_once('=') else { return false };
    let padding = [' ', '\t', '"', '\''];
    name.trim_matches(padding) == SECRET_ENV_VAR && !value.trim_matches(padding).is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_setting_for_the_secret_counts() {
        for (unit, expected) in [
            ("LoadCredential=secret:/etc/vault/key", true),
            ("  LoadCredentialEncrypted = secret", true),
            ("SetCredentialEncrypted=secret: \\\n  k6iUCUh0RJCQyvL8k8q1=", true),
            ("ImportCredential=s*", true),
            ("ImportCredential=vip.key:secret", true),
            ("Environment=A=1 \\\n  \"vip_secret=ab\"", true),
            ("PassEnvironment=A vip_secret", true),
            ("Environment=vip_secret=ab\nLoadCredential=", true),
            ("EnvironmentFile=/etc/vault/*.env", true),
            ("# LoadCredential=secret:/etc/vault/key", false),
            ("LoadCredential=token:secret", false),
            ("LoadCredential=secret:/etc/vault/key\nLoadCredential=", false),
            ("ImportCredential=token.*", false),
            ("Environment=KUBE_VIP_LOG=debug old_vip_secret=ab vip_secret=", false),
            ("EnvironmentFile=-/no/such/file", false),
        ] {
            assert_eq!(passes_secret(unit), expected, "{unit}");
        }
    }
}
