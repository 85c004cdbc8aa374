//! Parses each type of value. Bounds, choices and further checks come from [`KeyInfo`].

use super::file::Election;
use super::hosts::{self, ServerAddress};
use super::key::{ConfigValue, KeyContext, KeyInfo};
use super::section::read_items;
use super::validators::{self, parse_duration, parse_status_range};
use crate::InvalidValue;
use crate::diagnostics::Diagnostics;
use crate::types::{BalancePolicy, PreferredNodes, ProxyVersion, RouterChoice};
use kube_vip_common::ip_network::{IpNet};
use kube_vip_common::spread::SpreadPort;
use kube_vip_common::text::{find_nearest, join_all};
use kube_vip_yaml::{YamlNode, YamlValue};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

impl ConfigValue for bool {
    /// Also accepts the other spellings of YAML 1.1 and of Go, which were valid in files from 2020.
    fn set_from_text(&mut self, text: &str, _: &KeyInfo) -> Result<(), InvalidValue> {
        *self = match text.to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" | "y" | "t" | "1" => true,
            "false" | "no" | "off" | "n" | "f" | "0" => false,
            _ => return Err("is neither true nor false".into()),
        };
        Ok(())
    }
}

impl ConfigValue for Duration {
    fn set_from_text(&mut self, text: &str, info: &KeyInfo) -> Result<(), InvalidValue> {
        let value = parse_duration(text)?;
        let millis = |text: &str| parse_duration(text).map_or(0, |d| d.as_millis() as i64);
        check_bounds(value.as_millis() as i64, info, ["shorter", "longer"], &millis)?;
        *self = value;
        Ok(())
    }
}

impl ConfigValue for u32 {
    fn set_from_text(&mut self, text: &str, info: &KeyInfo) -> Result<(), InvalidValue> {
        *self = parse_number(text, info)?;
        Ok(())
    }
}

impl ConfigValue for u16 {
    fn set_from_text(&mut self, text: &str, info: &KeyInfo) -> Result<(), InvalidValue> {
        *self = parse_number(text, info)?;
        Ok(())
    }
}

impl ConfigValue for String {
    fn set_from_text(&mut self, text: &str, _: &KeyInfo) -> Result<(), InvalidValue> {
        text.clone_into(self);
        Ok(())
    }
}

impl ConfigValue for PathBuf {
    fn set_from_text(&mut self, text: &str, _: &KeyInfo) -> Result<(), InvalidValue> {
        *self = text.into();
        Ok(())
    }
}

/// `None` if the key is missing.
impl<T: ConfigValue + Default> ConfigValue for Option<T> {
    fn set_from_text(&mut self, text: &str, info: &KeyInfo) -> Result<(), InvalidValue> {
        self.insert(T::default()).set_from_text(text, info)
    }

    fn read_node(
        &mut self,
        node: &YamlNode,
        context: &KeyContext<'_>,
        diagnostics: &mut Diagnostics,
    ) -> bool {
        let mut value = T::default();
        let good = value.read_node(node, context, diagnostics);
        *self = good.then_some(value);
        good
    }
}

impl ConfigValue for Option<IpAddr> {
    fn set_from_text(&mut self, text: &str, _: &KeyInfo) -> Result<(), InvalidValue> {
        *self = Some(hosts::parse_host_address(text.split('/').next().unwrap_or(text))?);
        Ok(())
    }
}

impl ConfigValue for RouterChoice {
    fn set_from_text(&mut self, text: &str, info: &KeyInfo) -> Result<(), InvalidValue> {
        let mut is_on = false;
        *self = match (is_on.set_from_text(text, info), text.parse()) {
            (Ok(()), _) if is_on => Self::On,
            (Ok(()), _) => Self::Off,
            (_, Ok(host)) => Self::Named(host),
            _ => return Err("is neither true, false nor the IP address of a host".into()),
        };
        Ok(())
    }
}

/// A shared address.
impl ConfigValue for Option<IpNet> {
    fn set_from_text(&mut self, text: &str, _: &KeyInfo) -> Result<(), InvalidValue> {
        *self = Some(hosts::parse_vip(text)?);
        Ok(())
    }
}

/// An address to listen on. A port alone means all addresses of the machine.
impl ConfigValue for Option<SocketAddr> {
    fn set_from_text(&mut self, text: &str, _: &KeyInfo) -> Result<(), InvalidValue> {
        let all_addresses = text.parse().map(|port: u16| (Ipv6Addr::UNSPECIFIED, port).into());
        *self = all_addresses.or_else(|_| text.parse()).ok().filter(|a: &SocketAddr| a.port() > 0);
        self.map(drop)
            .ok_or_else(|| {
                "is not a port or address:port. Write e.g. 8080 or 127.0.0.1:8080".to_owned()
            })
            .map_err(Into::into)
    }
}

impl ConfigValue for Option<ServerAddress> {
    fn set_from_text(&mut self, text: &str, _: &KeyInfo) -> Result<(), InvalidValue> {
        *self = if text.is_empty() { None } else { Some(hosts::parse_server(text)?) };
        Ok(())
    }
}

/// A list of node ids, or ids separated by commas.
impl ConfigValue for PreferredNodes {
    fn set_from_text(&mut self, text: &str, _: &KeyInfo) -> Result<(), InvalidValue> {
        validators::check_id(text)?;
        self.0.push(text.to_owned());
        Ok(())
    }

    fn is_list(&self) -> bool {
        true
    }
}

/// A list of ports, each with `/udp` if it isn't TCP.
impl ConfigValue for Vec<SpreadPort> {
    fn set_from_text(&mut self, text: &str, _: &KeyInfo) -> Result<(), InvalidValue> {
        let port = SpreadPort::parse(text).ok_or("is not a port. Write e.g. 443 or 53/udp")?;
        if !self.contains(&port) {
            self.push(port);
        }
        Ok(())
    }

    fn is_list(&self) -> bool {
        true
    }
}

/// A command and its arguments: a list, or one line that is split at spaces.
impl ConfigValue for Vec<String> {
    fn set_from_text(&mut self, text: &str, _: &KeyInfo) -> Result<(), InvalidValue> {
        self.extend(text.split_whitespace().map(str::to_owned));
        Ok(())
    }

    fn read_node(
        &mut self,
        node: &YamlNode,
        context: &KeyContext<'_>,
        diagnostics: &mut Diagnostics,
    ) -> bool {
        if !matches!(node.value, YamlValue::Seq(_)) {
            return self.read_scalar(node, context, diagnostics);
        }
        let mut words = TextList::default();
        let is_valid = read_items(node, context, diagnostics, &mut |node, context, diagnostics| {
            words.read_scalar(node, context, diagnostics)
        });
        self.extend(words.0);
        is_valid
    }
}

/// One text, or a list of them.
#[derive(Clone, Debug, Default)]
pub(crate) struct TextList(pub(crate) Vec<String>);

impl ConfigValue for TextList {
    fn set_from_text(&mut self, text: &str, _: &KeyInfo) -> Result<(), InvalidValue> {
        self.0.push(text.to_owned());
        Ok(())
    }

    fn read_node(
        &mut self,
        node: &YamlNode,
        context: &KeyContext<'_>,
        diagnostics: &mut Diagnostics,
    ) -> bool {
        let list = match &node.value {
            YamlValue::Seq(list) => &list[..],
            _ => std::slice::from_ref(node),
        };
        let mut all_valid = true;
        for node in list {
            all_valid &= self.read_scalar(node, context, diagnostics);
        }
        all_valid
    }
}

/// A port, or `true` for the one that the service has anyway.
#[derive(Clone, Debug, Default)]
pub(crate) struct PortOrOwn(pub(crate) Option<u16>);

impl ConfigValue for PortOrOwn {
    fn set_from_text(&mut self, text: &str, info: &KeyInfo) -> Result<(), InvalidValue> {
        if text == "true" { Ok(()) } else { self.0.set_from_text(text, info) }
    }
}

/// `true`, `false`, or the host name that a TLS handshake asks for.
#[derive(Clone, Debug, Default)]
pub(crate) struct TlsChoice {
    pub(crate) is_on: bool,
    pub(crate) host: Option<String>,
}

impl ConfigValue for TlsChoice {
    fn set_from_text(&mut self, text: &str, info: &KeyInfo) -> Result<(), InvalidValue> {
        if self.is_on.set_from_text(text, info).is_err() {
            hosts::parse_server(text)?;
            *self = Self { is_on: true, host: Some(text.to_owned()) };
        }
        Ok(())
    }
}

/// The first and the last HTTP status code of a range.
impl ConfigValue for (u16, u16) {
    fn set_from_text(&mut self, text: &str, _: &KeyInfo) -> Result<(), InvalidValue> {
        *self = parse_status_range(text)?;
        Ok(())
    }
}

/// `type` of a load balancer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum BalancerProtocol {
    #[default]
    Tcp,
    /// Forwarded like `Tcp`.
    Http,
    Udp,
}

/// Parses a type whose values have names: the same order as in [`KeyInfo::one_of`].
macro_rules! named_values {
    ($kind:ty: $($value:expr),*) => {
        impl ConfigValue for $kind {
            fn set_from_text(&mut self, text: &str, info: &KeyInfo) -> Result<(), InvalidValue> {
                *self = [$($value),*][find_choice(text, info)?];
                Ok(())
            }
        }
    };
}

named_values!(BalancePolicy: BalancePolicy::RoundRobin, BalancePolicy::LeastConnections, BalancePolicy::SourceHash);
named_values!(Election: Election::Nodes, Election::Lease);
named_values!(ProxyVersion: ProxyVersion::V1, ProxyVersion::V2);
named_values!(BalancerProtocol: BalancerProtocol::Tcp, BalancerProtocol::Http, BalancerProtocol::Udp);

/// Returns the position of `text` among the choices of the key, ignoring case.
fn find_choice(text: &str, info: &KeyInfo) -> Result<usize, InvalidValue> {
    info.choices()
        .position(|word| word.eq_ignore_ascii_case(text))
        .ok_or_else(|| {
            let words = join_all(info.choices());
            match find_nearest(text, info.choices()).filter(|near| near.len() > 2) {
                Some(near) => format!("is not one of {words}; did you mean {near}?"),
                None => format!("is not one of {words}. {}", info.description()),
            }
        })
        .map_err(Into::into)
}

fn parse_number<T: TryFrom<i64>>(text: &str, info: &KeyInfo) -> Result<T, InvalidValue> {
    let value = parse_decimal(text)?;
    check_bounds(value, info, ["less", "more"], &|text| text.parse().unwrap_or(0))?;
    value.try_into().map_err(|_| "is much too large".into())
}

/// Parses a plain decimal integer. Refuses ambiguous ones: `010` is eight in YAML 1.1 and ten
/// elsewhere.
fn parse_decimal(text: &str) -> Result<i64, InvalidValue> {
    let digits = text.strip_prefix('-').unwrap_or(text);
    if digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return Err("is not a whole number. Use digits only".into());
    }
    if digits.len() > 1 && digits.starts_with('0') {
        return Err(
            "starts with 0, so some programs read it as an octal number. Remove the 0".into()
        );
    }
    text.parse().map_err(|_| "is much too large".into())
}

/// Returns an error if `value` is outside the bounds of the key. `number` parses a bound.
fn check_bounds(
    value: i64,
    info: &KeyInfo,
    comparisons: [&str; 2],
    number: &dyn Fn(&str) -> i64,
) -> Result<(), InvalidValue> {
    let Some([min, max]) =
        info.bounds.map(|bounds| bounds.map(|bound| bound.split_once(' ').unwrap_or((bound, ""))))
    else {
        return Ok(());
    };
    let (comparison, (bound, reason)) = match value {
        _ if value < number(min.0) => (comparisons[0], min),
        _ if value > number(max.0) => (comparisons[1], max),
        _ => return Ok(()),
    };
    let reason = if reason.is_empty() { String::new() } else { format!(": {reason}") };
    let default = match info.default_value() {
        default if default.is_empty() || default.starts_with('0') => String::new(),
        default => format!(" (default: {default})"),
    };
    Err(format!("is {comparison} than {bound}{reason}. Allowed: {} to {}{default}", min.0, max.0)
        .into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decimals_are_unambiguous() {
        for (text, want) in [("0", Some(0)), ("10000", Some(10000)), ("-3", Some(-3))] {
            assert_eq!(parse_decimal(text).ok(), want);
        }
        for bad in
            ["", "-", "010", "0x10", "1e3", "1.0", "1_000", "٣", "99999999999999999999", "+1", " 1"]
        {
            assert!(parse_decimal(bad).is_err(), "{bad}");
        }
    }
}
