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

fn at(ms: u64) -> Instant {
    Instant::from_nanos(ms * 1_000_000)
}

const COMMON_TIMEOUTS: [Duration; 2] = [Duration::from_millis(152), Duration::from_millis(76)];
const TABLE: FenceTable<'_> = FenceTable {
    name: "kube-vip_10.0.0.9",
    token: [1; 6],
    common_timeouts: COMMON_TIMEOUTS,
    can_change_packets: true,
};

fn batch(write: impl FnOnce(&mut NetlinkBatch)) -> Vec<u8> {
    let mut b = NetlinkBatch::new(1 << 20);
    b.build_transaction(write);
    b.as_bytes().expect("the transaction fits").to_vec()
}

fn guards(addresses: &[IpAddr], until: u64) -> impl Iterator<Item = FencedAddress> + Clone {
    let deadline = FenceDeadline { until: FenceTime::At(at(until)), only_arp: false };
    let guard = move |address: &IpAddr| FencedAddress { address: *address, deadline };
    addresses.iter().map(guard)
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
    let b = batch(|b| TABLE.add_elements(b, guards(&[V4], 1190), at(1000)));
    // ELEMENTS, ELEM, KEY, VALUE
    let address = [20, 0, 3, 0x80, 16, 0, 1, 0x80, 12, 0, 1, 0x80, 8, 0, 1, 0, 10, 0, 0, 9];
    // and NFTA_SET_ELEM_TIMEOUT: 64 bits, big endian
    let element = [
        &[32, 0, 3, 0x80, 28, 0, 1, 0x80, 12, 0, 1, 0x80, 8, 0, 1, 0, 10, 0, 0, 9][..],
        &[12, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 190],
    ]
    .concat();
    #[rustfmt::skip]
    let want = [
        &BEGIN[..],
        // NFT_MSG_NEWSETELEM, REQUEST|EXCL|CREATE
        &header(76, 12, [0x01, 0x06], 2, 3), b"\x0c\0\x02\0guarded\0", &address,
        &header(88, 12, [0x01, 0x06], 3, 3), b"\x09\0\x02\0held\0\0\0\0", &element,
        &header(80, 12, [0x01, 0x06], 4, 1), b"\x0d\0\x02\0guarded4\0\0\0\0", &address,
        &header(88, 12, [0x05, 0x06], 5, 1), b"\x0a\0\x02\0held4\0\0\0", &element,
        &end(6),
    ].concat();
    assert_eq!(b, want);
}

#[test]
fn starting_the_common_deadline_is_byte_exact() {
    let element = |protocol: [u8; 2]| {
        let key = [28, 0, 1, 0x80, 12, 0, 1, 0x80, 6, 0, 1, 0, protocol[0], protocol[1], 0, 0];
        [&key[..], &[12, 0, 4, 0, 0, 0, 0, 0, 0, 0, 0, 152]].concat()
    };
    #[rustfmt::skip]
    let want = [
        &BEGIN[..],
        &header(56, 14, [0x01, 0], 2, 3), b"\x0a\0\x02\0alive\0\0\0",
        &header(88, 12, [0x01, 0x06], 3, 3), b"\x0a\0\x02\0alive\0\0\0",
        &[32, 0, 3, 0x80], &element([8, 6]),
        &header(56, 14, [0x01, 0], 4, 1), b"\x0a\0\x02\0alive\0\0\0",
        &header(116, 12, [0x05, 0x06], 5, 1), b"\x0a\0\x02\0alive\0\0\0",
        &[60, 0, 3, 0x80], &element([8, 0]), &element([0x86, 0xdd]),
        &end(6),
    ].concat();
    assert_eq!(batch(|b| TABLE.start_common_deadline(b)), want);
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
fn only_addresses_before_their_deadline_are_in_the_held_set() {
    let written = |until, addresses: &[IpAddr]| {
        kinds(&batch(|b| TABLE.add_elements(b, guards(addresses, until), at(1000))))
    };
    let all = |sets: usize| [&[0x10][..], &vec![NEW_ELEMENT; sets], &[0x11]].concat();
    for until in [0, 1000, 1009] {
        assert_eq!(written(until, &[V4]), all(2));
    }
    assert_eq!(written(1010, &[V4]), all(4));
    assert_eq!(written(1010, &[LONGEST]), all(2));
}

#[test]
fn there_is_one_message_for_each_set() {
    let addresses: Vec<IpAddr> = (0..100)
        .flat_map(|n| [[10, 0, 1, n].into(), Ipv6Addr::from(u128::from(n)).into()])
        .collect();
    let b = batch(|b| TABLE.add_elements(b, guards(&addresses, 1190), at(1000)));
    let sets = [NEW_ELEMENT; 6];
    assert_eq!(kinds(&b), [&[0x10][..], &sets, &[0x11]].concat());
}

#[test]
fn packets_for_a_copy_pass_but_nobody_finds_it() {
    let deadline = FenceDeadline { until: FenceTime::At(at(0)), only_arp: true };
    let guard = FencedAddress { address: V4, deadline };
    let b = batch(|b| TABLE.add_elements(b, [guard].into_iter(), at(1000)));
    assert_eq!(kinds(&b), [0x10, NEW_ELEMENT, 0x11]);
}

#[test]
fn timeouts_are_rounded_down_and_never_too_short() {
    for (remaining_us, timeout) in [(0, 0), (9_999, 0), (10_000, 10), (10_999, 10), (190_500, 190)]
    {
        let until = Instant::from_nanos(1_000_000 + remaining_us * 1000);
        assert_eq!(remaining_ms(until, at(1)), timeout, "{remaining_us} us");
    }
    assert_eq!(remaining_ms(at(5), at(10)), 0);
}

#[test]
fn new_tables_replace_old_ones() {
    let (del, set, chain, rule) = (0x0a02, 0x0a09, 0x0a03, 0x0a06);
    let tables = [NEW_TABLE, del, NEW_TABLE, set].repeat(2);
    let (arp, inet) = ([chain, rule, rule, chain, rule, rule, rule, rule], [rule; 5]);
    let chains = [&arp[..], &[chain, rule, rule], &inet, &[chain], &inet].concat();
    assert_eq!(
        kinds(&batch(|b| TABLE.add_tables(b, &[]))),
        [&[0x10][..], &tables, &[set; 6], &chains, &[0x11]].concat()
    );
}

#[test]
fn only_the_last_message_is_acknowledged() {
    let b = batch(|b| {
        TABLE.add_tables(b, &[]);
        TABLE.add_elements(b, guards(&[V4], 1190), at(1000));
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
    let table = FenceTable::new(&name, TABLE.token, COMMON_TIMEOUTS);
    for count in [1, 256, 2048] {
        let addresses: Vec<IpAddr> =
            (0..count).map(|n| IpAddr::from(Ipv4Addr::from(u32::MAX - n))).collect();
        let port = kube_vip_common::spread::SpreadPort { port: 80, is_udp: false };
        let open_port = |n: u128| (IpAddr::from(n.to_be_bytes()), port);
        let open_ports: Vec<_> = (0..u128::from(count / 64)).map(open_port).collect();
        let whole = |b: &mut NetlinkBatch| {
            table.add_tables(b, &open_ports);
            table.start_common_deadline(b);
            table.add_elements(b, guards(&addresses, 1190), at(1000));
        };
        let (len, room) =
            (batch(whole).len(), FenceTable::max_batch_bytes(addresses.len(), open_ports.len()));
        assert!(len <= room && len > room / 4, "{count} addresses: {len} bytes, {room} of room");
        let change = |FencedAddress { address, deadline }| FenceChange {
            address,
            old: Some(FenceDeadline { only_arp: false, ..deadline }),
            new: Some(deadline),
        };
        let changes =
            batch(|b| table.change_elements(b, guards(&addresses, 1190).map(change), at(1000)));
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
    let b = batch(|b| TABLE.add_elements(b, guards(&addresses, 1190), at(1000)));
    assert_eq!(kinds(&b), [&[0x10][..], &[NEW_ELEMENT; 6], &[0x11]].concat());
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

#[test]
fn a_change_touches_few_elements_and_never_fails_because_one_has_expired() {
    let deadline = |until, only_arp| Some(FenceDeadline { until, only_arp });
    let (timed, common) =
        (deadline(FenceTime::At(at(1190)), false), deadline(FenceTime::Common, false));
    let idle = deadline(FenceTime::At(at(0)), true);
    let (add, delete) = (NEW_ELEMENT, DEL_ELEMENT);
    for (address, old, new, expected) in [
        (V4, idle, idle, &[][..]),
        (V4, idle, common, &[add, add, add]),
        (V4, common, idle, &[delete, delete, delete]),
        (LONGEST, None, timed, &[add, add]),
        (LONGEST, common, timed, &[delete, add]),
        (LONGEST, timed, common, &[add, delete, add]),
        (LONGEST, timed, None, &[delete, add, delete]),
    ] {
        let change = [FenceChange { address, old, new }].into_iter();
        let written = kinds(&batch(|b| TABLE.change_elements(b, change, at(1000))));
        assert_eq!(written, [&[0x10, add], expected, &[0x11]].concat(), "{old:?} to {new:?}");
    }
}
