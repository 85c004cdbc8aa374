//! Rules by which HAProxy refused some clients.

use super::proxy::Proxy;
use crate::source::Statement;

/// Finds a rule that refuses some clients. Without it, the servers would be open to everybody.
pub fn find_limit<'a>(proxy: &Proxy<'a>, is_http: bool) -> Option<&'a Statement> {
    proxy.lines.iter().copied().find(|line| is_refusal(line, is_http) && limits_access(proxy, line))
}

/// Returns true for a rule that refuses connections or requests.
fn is_refusal(line: &Statement, is_http: bool) -> bool {
    // The action is the second word, or the third: `tcp-request connection reject`.
    let actions = [line.word(1), line.word(2)];
    if line.is("tcp-request") {
        return actions.iter().any(|action| matches!(*action, "reject" | "silent-drop"));
    }
    if !is_http {
        return false;
    }

    if line.is("http-request") {
        let refusals = ["deny", "auth", "tarpit", "reject", "silent-drop"];
        return actions.iter().any(|action| refusals.contains(action));
    }
    line.is("block, reqdeny, reqideny, reqtarpit, reqitarpit")
}

/// Returns true if a refusal keeps some clients out, instead of e.g. limiting their rate.
fn limits_access(proxy: &Proxy<'_>, refusal: &Statement) -> bool {
    let mut criteria = list_criteria(proxy, refusal);
    if criteria.is_empty() {
        // A refusal without a condition hits all clients that no other rule has accepted. The
        // criteria of the other rules with the same keyword therefore decide who gets in.
        for other in proxy.find_all(refusal.name()) {
            criteria.extend(list_criteria(proxy, other));
        }
    }

    // A TCP refusal only counts if it depends on who the client is. An HTTP refusal always counts,
    // unless all its criteria are rates.
    if refusal.is("tcp-request") {
        return criteria.iter().any(|name| is_identity(name));
    }
    let only_limits_rate = !criteria.is_empty() && criteria.iter().all(|name| is_rate(name));
    !only_limits_rate
}

/// Returns the criteria, e.g. `src` or `path_beg`, that `rule` tests after `if` or `unless`.
pub fn list_criteria<'a>(proxy: &Proxy<'a>, rule: &'a Statement) -> Vec<&'a str> {
    let mut criteria = Vec::new();
    let mut words = rule.words.iter().skip_while(|word| *word != "if" && *word != "unless").skip(1);

    while let Some(word) = words.next() {
        match word.trim_start_matches('!') {
            "{" => {
                // In an inline condition like `{ src 10.0.0.0/8 }`, the first word is the
                // criterion. Skip the other words, up to the closing brace.
                if let Some(criterion) = words.next() {
                    criteria.push(criterion.as_str());
                }
                for word in words.by_ref() {
                    if word == "}" {
                        break;
                    }
                }
            }
            name => {
                // Any other word may be the name of a line `acl NAME CRITERION …`.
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
