//! Fields that all objects of the API have. Unknown fields are ignored.

use serde::Deserialize;
use std::collections::BTreeMap;

/// The fields of `metadata` that kube-vip uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ObjectMeta {
    /// Unique among the objects of one kind in one namespace.
    pub name: String,
    /// Empty for objects of the whole cluster, such as Nodes.
    pub namespace: String,
    /// Tells the object from earlier and later ones of the same name.
    pub uid: String,
    /// Changes with every write to the object.
    pub resource_version: String,
    /// Notes from users and programs.
    pub annotations: BTreeMap<String, String>,
    /// In UTC, as in RFC 3339, so that older ones sort first.
    pub creation_timestamp: String,
    /// Set while the object is being deleted.
    pub deletion_timestamp: Option<String>,
    /// Names of tasks that other programs have to finish before the object is deleted.
    pub finalizers: Vec<String>,
}
