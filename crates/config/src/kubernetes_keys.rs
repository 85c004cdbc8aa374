//! The values of the keys for Kubernetes.
//!
//! The error of each parser continues a sentence that starts with the value.

use crate::address_range::{Pool, REQUESTED_ONLY, parse_pools};
use crate::{BUILT_WITHOUT_KUBERNETES, HAS_KUBERNETES, InvalidValue};
use std::fmt;

/// The namespace of a Lease whose name has none, as in the Go program.
pub const DEFAULT_NAMESPACE: &str = "kube-system";
/// The default of `leaseName`, as in the Go program.
pub const DEFAULT_LEASE_NAME: &str = "plndr-cp-lock";
/// The default of `servicesLeaseName`, as in the Go program.
pub const DEFAULT_SERVICES_LEASE_NAME: &str = "plndr-svcs-lock";
/// The `loadBalancerClass` with which a Service asks for kube-vip, as in the Go program.
pub const DEFAULT_CLASS: &str = "kube-vip.io/kube-vip-class";
/// In `loadBalancerClass`: Services without a class.
pub const NO_CLASS: &str = "none";
/// In `servicesLeaseName`: [`GoLease::PerService`].
pub const LEASE_PER_SERVICE: &str = "kubevip-*";

/// `services`: the addresses that Services can get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServiceRanges {
    /// The addresses of these ranges. There is at least one.
    Listed(Vec<Pool>),
    /// Any address in a network of the node, if the Service requests it.
    AnyRequested,
}

impl ServiceRanges {
    pub(crate) fn parse(text: &str) -> Result<Self, InvalidValue> {
        if !HAS_KUBERNETES {
            return Err(format!("can't be used: {BUILT_WITHOUT_KUBERNETES}").into());
        }
        if text.trim() == REQUESTED_ONLY {
            return Ok(Self::AnyRequested);
        }

        match parse_pools(text) {
            Ok(pools) if !pools.is_empty() => Ok(Self::Listed(pools)),
            _ => Err("must be ranges like 10.0.0.200-10.0.0.250, 10.0.0.192/26 or 10.0.0.200, or only the word `requested`".into()),
        }
    }
}

/// `loadBalancerClass`: which Services get a VIP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceClasses(Vec<String>);

impl Default for ServiceClasses {
    fn default() -> Self {
        Self(vec![DEFAULT_CLASS.to_owned(), NO_CLASS.to_owned()])
    }
}

impl ServiceClasses {
    /// Parses classes that are separated by commas.
    ///
    /// # Errors
    /// One is empty, or has a character that Kubernetes doesn't allow.
    pub fn parse(text: &str) -> Result<Self, InvalidValue> {
        let mut classes = Vec::new();
        for class in text.split(',').map(str::trim) {
            let is_valid = class.chars().all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c));
            if class.is_empty() || !is_valid {
                return Err(format!("must be classes like {DEFAULT_CLASS}, or {NO_CLASS}").into());
            }
            classes.push(class.to_owned());
        }

        classes.sort_unstable();
        Ok(Self(classes))
    }

    /// Returns true if a Service with this `spec.loadBalancerClass` is meant.
    pub fn contains(&self, class: Option<&str>) -> bool {
        self.0.iter().any(|known| known == class.unwrap_or(NO_CLASS))
    }
}

impl fmt::Display for ServiceClasses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join(","))
    }
}

/// Names a Lease. Written as `NAMESPACE/NAME`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaseName {
    /// [`DEFAULT_NAMESPACE`], unless the file names another one.
    pub namespace: String,
    /// The Lease's `metadata.name`.
    pub name: String,
}

impl LeaseName {
    /// Returns the Lease with this name in [`DEFAULT_NAMESPACE`].
    pub fn new(name: &str) -> Self {
        Self { namespace: DEFAULT_NAMESPACE.to_owned(), name: name.to_owned() }
    }

    fn parse(text: &str) -> Result<Self, InvalidValue> {
        let (namespace, name) = text.split_once('/').unwrap_or((DEFAULT_NAMESPACE, text));
        if !is_label(namespace) || !name.split('.').all(is_label) {
            return Err("must be NAME or NAMESPACE/NAME, with only small letters, digits, - and ., e.g. kube-system/second-vip".into());
        }
        Ok(Self { namespace: namespace.to_owned(), name: name.to_owned() })
    }
}

/// Names of objects consist of labels as in RFC 1123, section 2.1, without capital letters.
fn is_label(text: &str) -> bool {
    let has_valid_characters = text.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-'));
    has_valid_characters && !text.is_empty() && !text.starts_with('-') && !text.ends_with('-')
}

impl fmt::Display for LeaseName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// Leases with which the Go program may hold VIPs, and which this program doesn't take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GoLease {
    /// One Lease with a fixed name.
    Named(LeaseName),
    /// With `svc_election`, each Service has the Lease `kubevip-NAME` in its own namespace.
    PerService,
}

/// `leaseName` or `servicesLeaseName`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseNames {
    /// The Lease that elects the holder.
    pub own: LeaseName,
    /// A node only takes part once the Go program has abandoned these.
    pub awaited: Vec<GoLease>,
}

impl LeaseNames {
    pub(crate) fn new(name: &str) -> Self {
        Self { own: LeaseName::new(name), awaited: Vec::new() }
    }

    /// Parses names that are separated by commas.
    ///
    /// # Errors
    /// Kubernetes wouldn't accept one of them.
    pub fn parse(text: &str) -> Result<Self, InvalidValue> {
        let mut names = text.split(',').map(str::trim);
        let own = LeaseName::parse(names.next().unwrap_or(text))?;

        let awaited = names.map(|name| match name {
            LEASE_PER_SERVICE => Ok(GoLease::PerService),
            _ => LeaseName::parse(name).map(GoLease::Named),
        });
        Ok(Self { own, awaited: awaited.collect::<Result<_, _>>()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_lease_is_safe_in_a_url() {
        for text in ["", "/a", "a/", "a/b/c", "..", "../a", "a?b", "A", "a b", "-a", "kubevip-*"] {
            assert!(LeaseNames::parse(text).is_err(), "{text}");
        }

        let names = LeaseNames::parse("edge/a.b-1,old,kubevip-*").expect("valid");
        assert_eq!(names.own.to_string(), "edge/a.b-1");
        assert_eq!(names.awaited, [GoLease::Named(LeaseName::new("old")), GoLease::PerService]);
    }
}
