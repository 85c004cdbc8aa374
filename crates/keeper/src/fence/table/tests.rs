//! Compares the encoded messages with bytes that were checked by hand against
//! linux/netfilter/nf_tables.h.
#![cfg(target_endian = "little")]

use super::*;
use crate::fence::nft_messages;
use std::net::{Ipv4Addr, Ipv6Addr};

const V4: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 9));
const LONGEST: IpAddr =
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0x1111, 0x2222, 0x3333, 0x4444, 0x5555, 0x6666, 0x7777));

#[rustfmt::skip]
// NFNL_MSG_BATCH_BEGIN, subsystem 10
const BEGIN: [u8; 20] = [20, 0, 0, 0, 0x10, 0, 1, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 10];
/// NFTA_*_TABLE "kube-vip_10.0.0.9".
const NAME: [u8; 24] = *b"\x16\0\x01\0kube-vip_10.0.0.9\0\0\0";

const HELD: FenceEntry = FenceEntry { source: Some(HoldSource::Sessions), only_arp: false };

fn table() -> FenceTable {
    FenceTable {
        name: "kube-vip_10.0.0.9".into(),
        token: [1; 6],
        sources: [true, false, false],
        can_change_packets: true,
        can_set_expiration: true,
    }
}

fn batch(write: impl FnOnce(&mut NetlinkBatch)) -> Vec<u8> {
    let mut b = NetlinkBatch::new(1 << 20);
    b.build_transaction(write);
    b.as_bytes().expect("the transaction fits").to_vec()
}

fn held(addresses: &[IpAddr]) -> impl Iterator<Item = FenceChange> + Clone {
    addresses.iter().map(|&address| FenceChange { address, old: None, new: Some(HELD) })
}

/// Returns the headers of an nf_tables message.
fn header(len: u8, verb: u8, flags: [u8; 2], seq: u8, family: u8) -> Vec<u8> {
    let mut header = [0; 20];
    (header[0], header[4], header[5], header[8], header[16]) = (len, verb, 10, seq, family);
    header[6..8].copy_from_slice(&flags);
    [&header[..], &NAME].concat()
}

fn end(seq: u8) -> [u8; 20] {
    let mut end = BEGIN;
    (end[4], end[8]) = (0x11, seq);
    end
}

#[test]
fn arming_is_byte_exact() {
    let b = batch(|b| table().change_elements(b, held(&[V4])));
    // ELEMENTS, ELEM, KEY, VALUE
    let address = [20, 0, 3, 0x80, 16, 0, 1, 0x80, 12, 0, 1, 0x80, 8, 0, 1, 0, 10, 0, 0, 9];
    #[rustfmt::skip]
    let want = [
        &BEGIN[..],
        // NFT_MSG_NEWSETELEM, REQUEST|CREATE, and then also EXCL
        &header(60, 12, [0x01, 0x04], 2, 3), b"\x0c\0\x02\0guarded\0", &[4, 0, 3, 0x80],
        &header(76, 12, [0x01, 0x06], 3, 3), b"\x0c\0\x02\0guarded\0", &address,
        &header(76, 12, [0x01, 0x06], 4, 3), b"\x09\0\x02\0held\0\0\0\0", &address,
        &header(80, 12, [0x01, 0x06], 5, 1), b"\x0d\0\x02\0guarded4\0\0\0\0", &address,
        &header(76, 12, [0x05, 0x06], 6, 1), b"\x0a\0\x02\0held4\0\0\0", &address,
        &end(7),
    ].concat();
    assert_eq!(b, want);
}

#[test]
fn starting_a_timer_is_byte_exact() {
    let element = |protocol: [u8; 2]| {
        let key = [40, 0, 1, 0x80, 12, 0, 1, 0x80, 6, 0, 1, 0, protocol[0], protocol[1], 0, 0];
        // NFTA_SET_ELEM_TIMEOUT of 3000 ms and EXPIRATION: 64 bits, big endian
        [
            &key[..],
            &[12, 0, 4, 0, 0, 0, 0, 0, 0, 0, 11, 184],
            &[12, 0, 5, 0, 0, 0, 0, 0, 0, 0, 0, 152],
        ]
        .concat()
    };
    #[rustfmt::skip]
    let want = [
        &BEGIN[..],
        &header(56, 14, [0x01, 0], 2, 3), b"\x0a\0\x02\0alive\0\0\0",
        &header(100, 12, [0x01, 0x06], 3, 3), b"\x0a\0\x02\0alive\0\0\0",
        &[44, 0, 3, 0x80], &element([8, 6]),
        &header(56, 14, [0x01, 0], 4, 1), b"\x0a\0\x02\0alive\0\0\0",
        &header(140, 12, [0x05, 0x06], 5, 1), b"\x0a\0\x02\0alive\0\0\0",
        &[84, 0, 3, 0x80], &element([8, 0]), &element([0x86, 0xdd]),
        &end(6),
    ].concat();
    let start =
        |us| batch(|b| table().start_timer(b, HoldSource::Sessions, Duration::from_micros(us)));
    assert_eq!(start(152_999), want);
    let why = "the kernel could round a shorter timeout to none";
    assert_eq!(kinds(&start(9_999)), [0x10, DEL_ELEMENT, DEL_ELEMENT, 0x11], "{why}");
}

/// Returns type and flags of each message.
fn messages(bytes: &[u8]) -> Vec<(u16, u16)> {
    let (mut rest, mut all) = (bytes, Vec::new());
    while let [a, b, c, d, kind, subsystem, flags, more, ..] = *rest {
        all.push((u16::from_le_bytes([kind, subsystem]), u16::from_le_bytes([flags, more])));
        rest = &rest[u32::from_le_bytes([a, b, c, d]) as usize..];
    }
    assert!(rest.is_empty(), "the lengths don't add up");
    all
}

const NEW_TABLE: u16 = 0x0a00;
const NEW_ELEMENT: u16 = 0x0a0c;
const DEL_ELEMENT: u16 = 0x0a0e;

fn kinds(bytes: &[u8]) -> Vec<u16> {
    messages(bytes).into_iter().map(|(kind, _)| kind).collect()
}

#[test]
fn there_is_one_message_for_each_set() {
    let addresses: Vec<IpAddr> = (0..100)
        .flat_map(|n| [[10, 0, 1, n].into(), Ipv6Addr::from(u128::from(n)).into()])
        .collect();
    let b = batch(|b| table().change_elements(b, held(&addresses)));
    let sets = [NEW_ELEMENT; 7];
    assert_eq!(kinds(&b), [&[0x10][..], &sets, &[0x11]].concat());
}

#[test]
fn a_change_touches_few_elements() {
    let entry = |source, only_arp| Some(FenceEntry { source, only_arp });
    let (idle, held) = (entry(None, true), Some(HELD));
    let (add, delete) = (NEW_ELEMENT, DEL_ELEMENT);
    for (address, old, new, expected) in [
        (V4, idle, idle, &[][..]),
        (V4, None, idle, &[add]), // packets for a copy pass, but nobody finds it
        (V4, idle, held, &[add, add, add]),
        (V4, held, idle, &[delete, delete, delete]),
        (LONGEST, None, held, &[add, add]),
        (LONGEST, held, entry(None, false), &[delete]),
        (LONGEST, held, entry(Some(HoldSource::Lease), false), &[delete, add]),
        (LONGEST, held, None, &[delete, delete]),
    ] {
        let change = [FenceChange { address, old, new }].into_iter();
        let table = FenceTable { sources: [true; 3], ..table() };
        let written = kinds(&batch(|b| table.change_elements(b, change)));
        assert_eq!(written, [&[0x10, add], expected, &[0x11]].concat(), "{old:?} to {new:?}");
    }
}

#[test]
fn new_tables_replace_old_ones() {
    let (del, set, chain, rule) = (0x0a02, 0x0a09, 0x0a03, 0x0a06);
    let tables = [NEW_TABLE, del, NEW_TABLE, set].repeat(2);
    let renewals = [&[chain, chain][..], &[rule; RENEWAL_TIMEOUTS.len() + 2]].concat();
    let (arp, inet) = ([rule; 4], [rule; 5]);
    let chains = [&renewals[..], &[chain], &arp, &renewals, &inet, &[chain], &inet].concat();
    assert_eq!(
        kinds(&batch(|b| table().add_tables(b, &[]))),
        [&[0x10][..], &tables, &[set; 6], &chains, &[0x11]].concat()
    );
}

#[test]
fn only_the_last_message_is_acknowledged() {
    let b = batch(|b| {
        table().add_tables(b, &[]);
        table().change_elements(b, held(&[V4]));
    });
    let acked: Vec<bool> = messages(&b).iter().map(|(_, flags)| flags & 4 != 0).collect();
    assert_eq!(
        acked.iter().position(|acked| *acked),
        Some(acked.len() - 2),
        "an earlier success would hide a later error"
    );
}

#[test]
fn the_longest_transaction_fits_and_one_that_does_not_fit_is_an_error() {
    let name = table_name(LONGEST);
    let table = FenceTable { name: name.clone(), sources: [true; 3], ..table() };
    for count in [1, 256, 2048] {
        let addresses: Vec<IpAddr> =
            (0..count).map(|n| IpAddr::from(Ipv4Addr::from(u32::MAX - n))).collect();
        let port = kube_vip_common::spread::SpreadPort { port: 80, is_udp: false };
        let open_port = |n: u128| (IpAddr::from(n.to_be_bytes()), port);
        let open_ports: Vec<_> = (0..u128::from(count / 64)).map(open_port).collect();
        let whole = |b: &mut NetlinkBatch| {
            table.add_tables(b, &open_ports);
            HoldSource::ALL.into_iter().for_each(|s| table.start_timer(b, s, Duration::MAX));
            table.change_elements(b, held(&addresses));
        };
        let (len, room) =
            (batch(whole).len(), FenceTable::max_batch_bytes(addresses.len(), open_ports.len()));
        assert!(len <= room && len > room / 4, "{count} addresses: {len} bytes, {room} of room");
        let old = Some(FenceEntry { source: Some(HoldSource::Lease), ..HELD });
        let moves = held(&addresses).map(|change| FenceChange { old, ..change });
        let changes = batch(|b| table.change_elements(b, moves));
        assert!(changes.len() + 1024 <= room, "{count} changes: {} bytes", changes.len());
        let mut small = NetlinkBatch::new(len - 1);
        small.build_transaction(whole);
        assert!(small.as_bytes().is_err());
        small.build_transaction(|b| b.replace_table((1, &name)));
        assert!(small.as_bytes().is_ok(), "the next one fits again");
    }
}

/// The length of an attribute is a 16-bit number.
#[test]
fn many_addresses_need_several_messages() {
    let addresses: Vec<IpAddr> =
        (0..2048_u32).map(|n| Ipv6Addr::from(u128::from(n)).into()).collect();
    let b = batch(|b| table().change_elements(b, held(&addresses)));
    assert_eq!(kinds(&b), [&[0x10][..], &[NEW_ELEMENT; 7], &[0x11]].concat());
}

#[test]
fn table_names_are_unique_and_valid() {
    let name = |text: &str| table_name(text.parse().expect("an address"));
    assert_eq!(name("10.0.0.9"), "kube-vip_10.0.0.9");
    assert_eq!(name("fd00::1:9"), "kube-vip_fd00__1_9");
    assert_eq!(name("::ffff:10.0.0.9"), "kube-vip___ffff_10.0.0.9");
    let word = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    assert!(table_name(LONGEST).chars().all(word) && table_name(LONGEST).len() < 64);
}

#[test]
fn sequence_numbers_can_overflow() {
    let mut b = NetlinkBatch::new(1000);
    b.set_next_seq(u32::MAX - 1);
    b.build_transaction(|b| b.add_nft_message((1, ""), NftRequest::DelTable, 0, |_| {}));
    assert!(
        b.contains_seq(u32::MAX - 1)
            && b.contains_seq(u32::MAX)
            && b.contains_seq(0)
            && !b.contains_seq(1)
            && !b.contains_seq(u32::MAX - 2)
    );
}

#[test]
fn table_names_are_decoded_and_truncated_messages_ignored() {
    let answer =
        [&[44, 0, 0, 0, 0, 10, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0][..], &NAME].concat();
    let two = [answer.clone(), answer.clone()].concat();
    assert_eq!(
        nft_messages::parse_table_names(&two).collect::<Vec<_>>(),
        [("kube-vip_10.0.0.9", nft_messages::TableMention::Listed); 2]
    );
    for len in 0..answer.len() {
        assert_eq!(nft_messages::parse_table_names(&answer[..len]).count(), 0);
    }
}
