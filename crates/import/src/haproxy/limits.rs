//! Rules by which HAProxy refused some clients.

use super::proxy::Proxy;
use crate::source::Statement;

/// Finds a rule that refuses some clients. Without it, the servers would be open to everybody.
pub fn find_limit<'a>(proxy: &Proxy<'a>, is_http: bool) -> Option<&'a Statement> {
    let refuses = |line: &&Statement| {
        let mut actions = line.words_from(1).iter().take(2).map(String::as_str);
        match line.name() {
            "tcp-request" => actions.any(|action| matches!(action, "reject" | "silent-drop")),
            "http-request" => {
                is_http
                    && actions.any(|action| {
                        matches!(action, "deny" | "auth" | "tarpit" | "reject" | "silent-drop")
                    })
            }
            _ => is_http && line.is("block, reqdeny, reqideny, reqtarpit, reqitarpit"),
        }
    };
    proxy.lines.iter().copied().filter(refuses).find(|line| {
        let mut criteria = list_criteria(proxy, line);
        if criteria.is_empty() {
            // Others were accepted before.
            let others = proxy.find_all(line.name()).into_iter();
            criteria.extend(others.flat_map(|other| list_criteria(proxy, other)));
        }
        match line.name() {
            "tcp-request" => criteria.iter().any(|name| is_identity(name)),
            _ => criteria.is_empty() || !criteria.iter().all(|name| is_rate(name)),
        }
    })
}

/// Returns what a condition looks at, e.g. `src` or `path_beg`.
pub fn list_criteria<'a>(proxy: &Proxy<'a>, rule: &'a Statement) -> Vec<&'a str> {
    let mut criteria = Vec::new();
    let mut words = rule.words.iter().skip_while(|word| *word != "if" && *word != "unless").skip(1);
    while let Some(word) = words.next() {
        match word.trim_start_matches('!') {
            "{" => {
                criteria.extend(words.next().map(String::as_str));
                words.by_ref().take_while(|word| *word != "}").for_each(drop);
            }
            name => {
                let named = proxy.find_all("acl").into_iter().filter(|line| line.word(1) == name);
                criteria.extend(named.map(|line| line.word(2)));
            }
        }
    }
    criteria
}

/// Returns true if a condition depends on who the client is.
pub fn is_identity(criterion: &str) -> bool {
    regex!("^(src($|[,(])|ssl_c_)").is_match(criterion)
}

/// Returns true if a condition depends on how much a client does.
fn is_rate(criterion: &str) -> bool {
    regex!("^(sc[012]?|src)_").is_match(criterion)
}
