//! Tables of nf_tables as data, and the transactions that make the kernel's equal to them.

pub mod syntax;

use super::{netfilter_attributes, netfilter_request};
use kube_vip_sys::netlink::{
    Message, Netlink, Protocol, Request, attribute, find, nested, parse_attributes, read_text, text,
};
use libc::{NFNL_SUBSYS_NFTABLES, NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL};
use nix::errno::Errno;
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;
use syntax::{DataType, IFNAME, INTEGER, Statement};

/// The list of elements in a message can be 64 KiB long. One element has up to 64 bytes.
const MAX_ELEMENTS_PER_MESSAGE: usize = 1000;
/// The kernel gives each set with this name a number, and deletes it together with its rule.
const ANONYMOUS_SET: &str = "__set%d";

// The attributes of messages, from linux/netfilter/nf_tables.h.
/// In every kind of message: NFTA_TABLE_NAME, NFTA_CHAIN_TABLE and so on.
const NFTA_TABLE_NAME: u16 = 1;
const NFTA_TABLE_FLAGS: u16 = 2;
const NFTA_LIST_ELEM: u16 = 1;
const NFTA_DATA_VALUE: u16 = 1;
const NFTA_CHAIN_NAME: u16 = 3;
const NFTA_CHAIN_HOOK: u16 = 4;
const NFTA_CHAIN_POLICY: u16 = 5;
const NFTA_CHAIN_TYPE: u16 = 7;
const NFTA_HOOK_HOOKNUM: u16 = 1;
const NFTA_HOOK_PRIORITY: u16 = 2;
const NFTA_RULE_CHAIN: u16 = 2;
const NFTA_RULE_EXPRESSIONS: u16 = 4;
const NFTA_SET_NAME: u16 = 2;
const NFTA_SET_FLAGS: u16 = 3;
const NFTA_SET_KEY_TYPE: u16 = 4;
const NFTA_SET_KEY_LEN: u16 = 5;
const NFTA_SET_DATA_TYPE: u16 = 6;
const NFTA_SET_DATA_LEN: u16 = 7;
const NFTA_SET_DESC: u16 = 9;
const NFTA_SET_ID: u16 = 10;
const NFTA_SET_USERDATA: u16 = 13;
const NFTA_SET_DESC_SIZE: u16 = 1;
const NFTA_SET_ELEM_LIST_SET: u16 = 2;
const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
const NFTA_SET_ELEM_LIST_SET_ID: u16 = 4;
const NFTA_SET_ELEM_KEY: u16 = 1;
const NFTA_SET_ELEM_DATA: u16 = 2;
const NFTA_SET_ELEM_TIMEOUT: u16 = 4;
const NFTA_SET_ELEM_EXPIRATION: u16 = 5;
const NFTA_LOOKUP_SET_ID: u16 = 4;

/// Identifies a table in this network namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TableId {
    /// NFPROTO_*
    pub family: u8,
    /// Unique within the family.
    pub name: String,
}

/// A table with all its content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Table {
    /// The table's family and name.
    pub id: TableId,
    /// The named sets and maps.
    pub sets: Vec<Set>,
    /// The chains, with their rules.
    pub chains: Vec<Chain>,
}

/// A set or a map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Set {
    /// The name by which rules refer to the set.
    pub name: String,
    /// The type of the keys.
    pub key: DataType,
    /// The type of the values, if it is a map.
    pub value: Option<DataType>,
    /// NFT_SET_*
    pub flags: i32,
    /// The maximum number of elements that rules may add.
    pub size: Option<i32>,
    /// Keys with their values. Those that rules add aren't here.
    pub elements: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

/// A list of rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain {
    name: &'static str,
    /// `None` if packets only get here by `goto`.
    hook: Option<Hook>,
    rules: Vec<Vec<Statement>>,
}

/// Where the kernel passes packets to a chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Hook {
    /// `filter`, `nat` or `route`.
    kind: &'static str,
    /// NF_INET_* or NF_ARP_*.
    number: i32,
    priority: i32,
}

impl Set {
    /// Creates a set without values or flags.
    pub fn new(name: &str, key: DataType, keys: impl IntoIterator<Item = Vec<u8>>) -> Self {
        let elements = keys.into_iter().map(|key| (key, None)).collect();
        Self { name: name.to_owned(), key, value: None, flags: 0, size: None, elements }
    }
}

impl Chain {
    /// A chain for `goto`.
    pub const fn new(name: &'static str) -> Self {
        Self { name, hook: None, rules: Vec::new() }
    }

    /// A chain that gets the packets of a hook, and accepts those that no rule drops.
    pub(crate) const fn hooked(
        name: &'static str,
        kind: &'static str,
        hook: i32,
        priority: i32,
    ) -> Self {
        Self { name, hook: Some(Hook { kind, number: hook, priority }), rules: Vec::new() }
    }

    /// Adds a rule, unless it can never apply.
    pub fn rule(&mut self, statements: &[Statement]) {
        // No packet meets a condition that requires one of an empty list of values.
        let never_applies =
            statements.iter().any(|statement| statement.one_of.as_ref().is_some_and(Vec::is_empty));
        if !never_applies {
            self.rules.push(statements.to_vec());
        }
    }
}

impl TableId {
    fn request(&self, kind: i32, flags: i32, attributes: &[Vec<u8>]) -> Request {
        let attributes = [text(NFTA_TABLE_NAME, &self.name), attributes.concat()];
        netfilter_request((NFNL_SUBSYS_NFTABLES, kind), flags, self.family, &attributes)
    }

    /// Returns the table that a message from the kernel is about.
    fn parse(message: Message<'_>) -> Option<Self> {
        let name = read_text(find(netfilter_attributes(message)?, &[NFTA_TABLE_NAME])?)?;
        Some(Self { family: message.body[0], name })
    }
}

/// Changes that take effect together or not at all.
#[derive(Debug, Default)]
pub struct Transaction(Vec<Request>);

impl Transaction {
    /// Turns a table into `new`. No packet misses both the old rules and the new ones.
    ///
    /// `old` is what the kernel has, if that is known. Only what differs is written, because the
    /// kernel sends an event for each change. Sets and chains that `new` lacks stay, without effect.
    pub fn write(&mut self, old: Option<&Table>, new: &Table) {
        let id = &new.id;
        let has_new_rules = old.is_none_or(|old| old.chains != new.chains);

        if old.is_none() {
            self.0.push(id.request(
                libc::NFT_MSG_NEWTABLE,
                0,
                &[numbers(&[(NFTA_TABLE_FLAGS, 0)])],
            ));
        }
        if has_new_rules {
            self.0.push(id.request(libc::NFT_MSG_DELRULE, 0, &[])); // all of them
            for chain in &new.chains {
                self.add_chain(id, chain);
            }
        }

        for set in &new.sets {
            let old_set = old.and_then(|old| old.sets.iter().find(|other| other.name == set.name));
            if old_set.is_none() {
                self.add_set(id, set);
                self.flush_set(id, &set.name); // the kernel may have the set already
            }
            self.change_elements(id, old_set, set, None);
        }

        // The rules come last, because they refer to chains and sets.
        if has_new_rules {
            for chain in &new.chains {
                for rule in &chain.rules {
                    self.add_rule(id, chain.name, rule);
                }
            }
        }
    }

    /// Deletes a table, whether or not it exists.
    pub fn delete(&mut self, id: &TableId) {
        // Create the table first, because deleting a missing table would fail the transaction.
        // Creating a table that exists is no error.
        self.0.push(id.request(libc::NFT_MSG_NEWTABLE, 0, &[]));
        self.0.push(id.request(libc::NFT_MSG_DELTABLE, 0, &[]));
    }

    pub(crate) fn flush_set(&mut self, id: &TableId, set: &str) {
        self.0.push(id.request(libc::NFT_MSG_DELSETELEM, 0, &[text(NFTA_SET_ELEM_LIST_SET, set)]));
    }

    /// Adds elements as a rule would. They may exist already.
    pub(crate) fn add_elements(
        &mut self,
        id: &TableId,
        set: &str,
        keys: &[Vec<u8>],
        timeout: Duration,
    ) {
        let expiring = |key: &Vec<u8>| {
            nested(
                NFTA_LIST_ELEM,
                &[data(NFTA_SET_ELEM_KEY, key), milliseconds(NFTA_SET_ELEM_TIMEOUT, timeout)],
            )
        };
        for part in keys.chunks(MAX_ELEMENTS_PER_MESSAGE) {
            let list = element_list(set, &Vec::from_iter(part.iter().map(expiring)));
            self.0.push(id.request(libc::NFT_MSG_NEWSETELEM, NLM_F_CREATE, &[list]));
        }
    }

    /// Deletes elements that rules have added. The transaction fails if one is gone already.
    pub(crate) fn delete_elements(&mut self, id: &TableId, set: &str, keys: &[Vec<u8>]) {
        for part in keys.chunks(MAX_ELEMENTS_PER_MESSAGE) {
            let elements: Vec<_> = part.iter().map(|key| element(key, None)).collect();
            self.0.push(id.request(libc::NFT_MSG_DELSETELEM, 0, &[element_list(set, &elements)]));
        }
    }

    /// Adds an element to a set. The element expires after the time `left`. `timeout` is its
    /// nominal full lifetime, and must be at least as long as `left`.
    pub(crate) fn add_expiring(
        &mut self,
        id: &TableId,
        set: &str,
        key: &[u8],
        timeout: Duration,
        left: Duration,
    ) {
        let element = [
            data(NFTA_SET_ELEM_KEY, key),
            milliseconds(NFTA_SET_ELEM_TIMEOUT, timeout),
            milliseconds(NFTA_SET_ELEM_EXPIRATION, left),
        ];
        let list = element_list(set, &[nested(NFTA_LIST_ELEM, &element)]);
        self.0.push(id.request(libc::NFT_MSG_NEWSETELEM, NLM_F_CREATE | NLM_F_EXCL, &[list]));
    }

    fn add_chain(&mut self, id: &TableId, chain: &Chain) {
        let mut attributes = vec![text(NFTA_CHAIN_NAME, chain.name)];
        if let Some(Hook { kind, number, priority }) = chain.hook {
            let hook = numbers(&[(NFTA_HOOK_HOOKNUM, number), (NFTA_HOOK_PRIORITY, priority)]);
            attributes.push(nested(NFTA_CHAIN_HOOK, &[hook]));
            attributes.push(numbers(&[(NFTA_CHAIN_POLICY, libc::NF_ACCEPT)]));
            attributes.push(text(NFTA_CHAIN_TYPE, kind));
        }
        self.0.push(id.request(libc::NFT_MSG_NEWCHAIN, NLM_F_CREATE, &attributes));
    }

    /// Adds a set without its elements. Returns the number that identifies it in this transaction.
    fn add_set(&mut self, id: &TableId, set: &Set) -> i32 {
        let number = self.0.len() as i32;
        let flags = if set.value.is_some() { set.flags | libc::NFT_SET_MAP } else { set.flags };
        let mut attributes = vec![
            text(NFTA_SET_NAME, &set.name),
            numbers(&[(NFTA_SET_ID, number), (NFTA_SET_FLAGS, flags)]),
            numbers(&[(NFTA_SET_KEY_TYPE, set.key.id), (NFTA_SET_KEY_LEN, set.key.len)]),
        ];

        if let Some(DataType { id, len }) = set.value {
            attributes.push(numbers(&[(NFTA_SET_DATA_TYPE, id), (NFTA_SET_DATA_LEN, len)]));
        }
        if let Some(size) = set.size {
            attributes.push(nested(NFTA_SET_DESC, &[numbers(&[(NFTA_SET_DESC_SIZE, size)])]));
        }
        if [INTEGER, IFNAME].contains(&set.key) {
            // For nft(8): NFTNL_UDATA_SET_KEYBYTEORDER, four bytes, BYTEORDER_HOST_ENDIAN.
            let byte_order = [&[0, 4][..], &1u32.to_ne_bytes()].concat();
            attributes.push(attribute(NFTA_SET_USERDATA, &byte_order));
        }

        self.0.push(id.request(libc::NFT_MSG_NEWSET, NLM_F_CREATE, &attributes));
        number
    }

    /// Turns the elements of the set `old` into those of `new`. `number` identifies a set without a name.
    fn change_elements(&mut self, id: &TableId, old: Option<&Set>, new: &Set, number: Option<i32>) {
        let no_elements = BTreeMap::new();
        let old_elements = old.map_or(&no_elements, |old| &old.elements);

        // An element with another value is deleted and added again.
        let mut deleted = Vec::new();
        for (key, value) in old_elements {
            if new.elements.get(key) != Some(value) {
                deleted.push(element(key, None));
            }
        }
        let mut added = Vec::new();
        for (key, value) in &new.elements {
            if old_elements.get(key) != Some(value) {
                added.push(element(key, value.as_deref()));
            }
        }

        let set_id = match number {
            Some(number) => numbers(&[(NFTA_SET_ELEM_LIST_SET_ID, number)]),
            None => Vec::new(),
        };
        for part in deleted.chunks(MAX_ELEMENTS_PER_MESSAGE) {
            let list = [element_list(&new.name, part), set_id.clone()];
            self.0.push(id.request(libc::NFT_MSG_DELSETELEM, 0, &list));
        }
        for part in added.chunks(MAX_ELEMENTS_PER_MESSAGE) {
            let list = [element_list(&new.name, part), set_id.clone()];
            self.0.push(id.request(libc::NFT_MSG_NEWSETELEM, NLM_F_CREATE | NLM_F_EXCL, &list));
        }
    }

    /// Adds a constant set for one rule. Returns the number that identifies it in this transaction.
    fn add_anonymous_set(&mut self, id: &TableId, values: &[u32]) -> i32 {
        let keys = values.iter().map(|value| value.to_ne_bytes().into());
        let flags = libc::NFT_SET_ANONYMOUS | libc::NFT_SET_CONSTANT;
        let set = Set { flags, ..Set::new(ANONYMOUS_SET, INTEGER, keys) };

        let number = self.add_set(id, &set);
        self.change_elements(id, None, &set, Some(number));
        number
    }

    fn add_rule(&mut self, id: &TableId, chain: &str, statements: &[Statement]) {
        let mut expressions = Vec::new();
        for statement in statements {
            expressions.push(statement.expressions.clone());
            if let Some(values) = &statement.one_of {
                let number = self.add_anonymous_set(id, values);
                let lookup = syntax::lookup(ANONYMOUS_SET, &[(NFTA_LOOKUP_SET_ID, number)]);
                expressions.push(lookup.expressions);
            }
        }

        let rule = [text(NFTA_RULE_CHAIN, chain), nested(NFTA_RULE_EXPRESSIONS, &expressions)];
        self.0.push(id.request(libc::NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, &rule));
    }
}

/// Encodes an element of a set, or with a `value` one of a map.
fn element(key: &[u8], value: Option<&[u8]>) -> Vec<u8> {
    let key = data(NFTA_SET_ELEM_KEY, key);
    match value {
        Some(value) => nested(NFTA_LIST_ELEM, &[key, data(NFTA_SET_ELEM_DATA, value)]),
        None => nested(NFTA_LIST_ELEM, &[key]),
    }
}

fn element_list(set: &str, elements: &[Vec<u8>]) -> Vec<u8> {
    [text(NFTA_SET_ELEM_LIST_SET, set), nested(NFTA_SET_ELEM_LIST_ELEMENTS, elements)].concat()
}

/// A question for how long an element of a set still exists.
#[derive(Debug)]
pub struct ExpiryQuestion([Request; 1]);

impl ExpiryQuestion {
    /// Encodes the question in advance, so that asking it needs no allocation.
    pub fn new(id: &TableId, set: &str, key: &[u8]) -> Self {
        let list = element_list(set, &[element(key, None)]);
        Self([id.request(libc::NFT_MSG_GETSETELEM, 0, &[list])])
    }
}

/// What the kernel does with a transaction that it has checked.
#[derive(PartialEq, Eq)]
enum Ending {
    Commit,
    Abort,
}

/// A change of a table.
#[derive(Debug)]
pub struct TableEvent {
    /// The table that was created, changed or deleted.
    pub id: TableId,
    /// The event is about a new table, and not about its content.
    pub was_created: bool,
}

impl TableEvent {
    /// Returns `None` if the message names no table.
    pub fn parse(message: Message<'_>) -> Option<Self> {
        let was_created =
            i32::from(message.kind) == NFNL_SUBSYS_NFTABLES << 8 | libc::NFT_MSG_NEWTABLE;
        Some(Self { id: TableId::parse(message)?, was_created })
    }
}

/// A socket for requests to nf_tables, or the error from opening it.
#[derive(Debug)]
pub struct Nft(nix::Result<Netlink>);

impl Nft {
    /// Opens the socket. On a kernel without nf_tables, each request fails later.
    pub fn open() -> Self {
        Self(Netlink::open(Protocol::NetlinkNetFilter, 0))
    }

    /// Opens a socket that receives a [`TableEvent`] for each change that others make.
    pub fn subscribe(&mut self) -> io::Result<Netlink> {
        let events = Netlink::open(Protocol::NetlinkNetFilter, 1 << (libc::NFNLGRP_NFTABLES - 1))?;
        events.ignore_changes_by(self.netlink()?)?;
        Ok(events)
    }

    /// Applies a transaction. This can block for a second while another program loads thousands of
    /// rules, because the kernel handles one transaction at a time.
    pub fn commit(&mut self, transaction: Transaction) -> nix::Result<()> {
        self.send(transaction, Ending::Commit)
    }

    /// Lets the kernel check a table and load its modules. Changes nothing.
    pub fn check(&mut self, table: &Table) -> nix::Result<()> {
        let mut transaction = Transaction::default();
        transaction.delete(&table.id);
        transaction.write(None, table);
        self.send(transaction, Ending::Abort)
    }

    /// Deletes the tables in one transaction, whether or not they exist.
    pub fn delete(&mut self, tables: &[TableId]) -> nix::Result<()> {
        let mut transaction = Transaction::default();
        for id in tables {
            transaction.delete(id);
        }
        self.commit(transaction)
    }

    /// Returns the tables of all programs.
    pub fn tables(&mut self) -> nix::Result<Vec<TableId>> {
        let kind = (NFNL_SUBSYS_NFTABLES, libc::NFT_MSG_GETTABLE);
        self.netlink()?.list(netfilter_request(kind, libc::NLM_F_DUMP, 0, &[]), TableId::parse)
    }

    /// Returns the time until an element of a set expires, or `None` if the element doesn't exist
    /// or the request fails. Waits for no transaction, and allocates no memory.
    pub(crate) fn time_left(&mut self, question: &ExpiryQuestion) -> Option<Duration> {
        let netlink = self.netlink().ok()?;

        let mut left = None;
        netlink.ask(&question.0, &mut |message| left = parse_expiration(message)).ok()?;
        left
    }

    /// Passes the key of each element of a set to `each`, with the time until it expires. Waits for
    /// no transaction. While rules change the set, the kernel may skip or repeat an element.
    pub(crate) fn list_elements(
        &mut self,
        id: &TableId,
        set: &str,
        each: &mut dyn FnMut(&[u8], Duration),
    ) -> nix::Result<()> {
        let set = text(NFTA_SET_ELEM_LIST_SET, set);
        let request = id.request(libc::NFT_MSG_GETSETELEM, libc::NLM_F_DUMP, &[set]);

        self.netlink()?.ask(&[request], &mut |message| {
            let attributes = netfilter_attributes(message).unwrap_or_default();
            let elements = find(attributes, &[NFTA_SET_ELEM_LIST_ELEMENTS]).unwrap_or_default();
            for (_, element) in parse_attributes(elements) {
                if let Some(key) = find(element, &[NFTA_SET_ELEM_KEY, NFTA_DATA_VALUE]) {
                    each(key, read_expiration(element).unwrap_or_default());
                }
            }
        })
    }

    fn send(&mut self, Transaction(mut requests): Transaction, ending: Ending) -> nix::Result<()> {
        // Ask the kernel to acknowledge only the last request. The acknowledgement of an earlier
        // request would be taken for the result, and hide a later error.
        let Some(last) = requests.last_mut() else { return Ok(()) };
        last.flags |= libc::NLM_F_ACK;

        // Without the mark at its end, the kernel checks a batch and then discards it.
        requests.insert(0, batch_mark(libc::NFNL_MSG_BATCH_BEGIN));
        if ending == Ending::Commit {
            requests.push(batch_mark(libc::NFNL_MSG_BATCH_END));
        }
        self.netlink()?.ask(&requests, &mut |_| {})
    }

    fn netlink(&mut self) -> Result<&mut Netlink, Errno> {
        self.0.as_mut().map_err(|errno| *errno)
    }
}

/// Builds the message that begins or ends a transaction.
fn batch_mark(kind: i32) -> Request {
    let body = vec![0, 0, 0, NFNL_SUBSYS_NFTABLES as u8]; // struct nfgenmsg
    Request { kind: kind as u16, flags: 0, body }
}

/// Reads for how long the element in a message still exists.
fn parse_expiration(message: Message<'_>) -> Option<Duration> {
    let path = [NFTA_SET_ELEM_LIST_ELEMENTS, NFTA_LIST_ELEM];
    read_expiration(find(netfilter_attributes(message)?, &path)?)
}

fn read_expiration(element: &[u8]) -> Option<Duration> {
    let millis = find(element, &[NFTA_SET_ELEM_EXPIRATION])?.first_chunk()?;
    Some(Duration::from_millis(u64::from_be_bytes(*millis)))
}

/// Encodes attributes with numbers of four bytes.
fn numbers(attributes: &[(u16, i32)]) -> Vec<u8> {
    attributes.iter().flat_map(|(kind, value)| attribute(*kind, &value.to_be_bytes())).collect()
}

fn milliseconds(kind: u16, time: Duration) -> Vec<u8> {
    attribute(kind, &u64::try_from(time.as_millis()).unwrap_or(u64::MAX).to_be_bytes())
}

/// Encodes a value for a register or a set.
fn data(kind: u16, value: &[u8]) -> Vec<u8> {
    nested(kind, &[attribute(NFTA_DATA_VALUE, value)])
}
