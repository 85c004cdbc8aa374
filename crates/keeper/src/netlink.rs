//! Netlink requests to the kernel (linux/netlink.h): encoded, sent and answered without allocating
//! memory.
//!
//! The content of the messages is in `route_messages.rs` (addresses) and `fence` (nf_tables).
//! Headers are in host byte order. Every length that comes from a message is checked.

use kube_vip_sys::netlink::NetlinkSocket;
use std::io;

/// Size of struct nlmsghdr, which every message begins with.
pub(super) const NETLINK_HEADER_LEN: usize = 16;
const NLMSG_ERROR: u16 = 2;
pub(super) const NLMSG_DONE: u16 = 3;
const NLM_F_REQUEST: u16 = 0x01;
const NLM_F_ACK: u16 = 0x04;
pub(super) const NLM_F_DUMP: u16 = 0x300;
pub(super) const NLM_F_REPLACE: u16 = 0x100;
pub(super) const NLM_F_EXCL: u16 = 0x200;
pub(super) const NLM_F_CREATE: u16 = 0x400;
pub(super) const NLM_F_APPEND: u16 = 0x800;

const ATTRIBUTE_TYPE_MASK: u16 = 0x3fff; // without NLA_F_NESTED and NLA_F_NET_BYTEORDER

/// Requests that are sent in one datagram. The buffer is reused for the next one.
#[derive(Debug)]
pub struct NetlinkBatch {
    bytes: Box<[u8]>,
    len: usize,
    next_seq: u32,
    first_seq: u32,
    /// Offset of the newest message.
    last_message: usize,
    is_truncated: bool,
}

impl NetlinkBatch {
    pub fn new(max_bytes: usize) -> Self {
        Self {
            bytes: vec![0; max_bytes].into(),
            len: 0,
            next_seq: 1,
            first_seq: 1,
            last_message: 0,
            is_truncated: false,
        }
    }

    #[cfg(test)]
    pub(super) fn set_next_seq(&mut self, seq: u32) {
        self.next_seq = seq;
    }

    /// Makes the buffer larger if necessary.
    pub(super) fn reserve(&mut self, max_bytes: usize) {
        if max_bytes > self.bytes.len() {
            self.bytes = vec![0; max_bytes].into();
        }
    }

    /// Starts the next datagram.
    pub(super) fn clear(&mut self) -> &mut Self {
        (self.len, self.first_seq, self.is_truncated) = (0, self.next_seq, false);
        self
    }

    /// Returns the datagram, or EMSGSIZE if the buffer is too small for it.
    pub fn as_bytes(&self) -> io::Result<&[u8]> {
        if self.is_truncated {
            Err(io::Error::from_raw_os_error(libc::EMSGSIZE))
        } else {
            Ok(&self.bytes[..self.len])
        }
    }

    /// Returns true if a reply with this sequence number belongs to this batch.
    pub(super) fn contains_seq(&self, seq: u32) -> bool {
        seq.wrapping_sub(self.first_seq) < self.next_seq.wrapping_sub(self.first_seq)
    }

    pub(super) fn add_message(&mut self, kind: u16, flags: u16, body: impl FnOnce(&mut Self)) {
        // Each caller gets its own copy of this function, so only the body is in it.
        self.start_message(kind, flags);
        body(self);
        self.finish_message();
    }

    fn start_message(&mut self, kind: u16, flags: u16) {
        self.last_message = self.len;
        self.put(&[0; 4]);
        self.put(&kind.to_ne_bytes());
        self.put(&(flags | NLM_F_REQUEST).to_ne_bytes());
        self.put(&self.next_seq.to_ne_bytes());
        self.put(&[0; 4]);
    }

    fn finish_message(&mut self) {
        let start = self.last_message;
        self.write_at(start, &((self.len - start) as u32).to_ne_bytes());
        self.next_seq = self.next_seq.wrapping_add(1);
    }

    /// Makes the kernel reply to the newest message even if it succeeds.
    pub(super) fn request_ack(&mut self) {
        let at = self.last_message + 6;
        let flags = read_u16(&self.bytes, at).unwrap_or(0);
        self.write_at(at, &(flags | NLM_F_ACK).to_ne_bytes());
    }

    pub(super) fn add_attribute(&mut self, kind: u16, body: impl FnOnce(&mut Self)) {
        let start = self.start_attribute(kind);
        body(self);
        self.finish_attribute(start);
    }

    /// Returns where the attribute starts.
    fn start_attribute(&mut self, kind: u16) -> usize {
        let start = self.len;
        self.put(&[0; 2]);
        self.put(&kind.to_ne_bytes());
        start
    }

    fn finish_attribute(&mut self, start: usize) {
        let length = self.len - start;
        self.write_at(start, &(length as u16).to_ne_bytes());
        self.put(&[0; 3][..length.next_multiple_of(4) - length]);
    }

    pub(super) fn add_bytes(&mut self, kind: u16, value: &[u8]) {
        self.add_attribute(kind, |b| b.put(value));
    }

    pub(super) fn put(&mut self, data: &[u8]) {
        let fitting = data.len().min(self.bytes.len() - self.len);
        self.is_truncated |= fitting < data.len();
        self.bytes[self.len..self.len + fitting].copy_from_slice(&data[..fitting]);
        self.len += fitting;
    }

    fn write_at(&mut self, at: usize, data: &[u8]) {
        if let Some(slot) = self.bytes.get_mut(at..at + data.len()) {
            slot.copy_from_slice(data);
        }
    }
}

/// Sends requests to the kernel and receives its replies.
#[derive(Debug)]
pub(super) struct NetlinkClient {
    pub(super) socket: NetlinkSocket,
    pub(super) batch: NetlinkBatch,
    pub(super) buffer: Box<[u8]>,
}

impl NetlinkClient {
    pub(super) fn new(
        socket: NetlinkSocket,
        max_request_bytes: usize,
        max_reply_bytes: usize,
    ) -> Self {
        let batch = NetlinkBatch::new(max_request_bytes);
        Self { socket, batch, buffer: vec![0; max_reply_bytes].into() }
    }

    /// Makes the buffers larger if necessary. The reply to a refused request contains the request.
    pub(super) fn reserve(&mut self, max_bytes: usize) {
        self.batch.reserve(max_bytes);
        if max_bytes > 200 * 1024 {
            self.socket.allow_long_requests(max_bytes);
        }
        if max_bytes > self.buffer.len() {
            self.buffer = vec![0; max_bytes].into();
        }
    }

    /// Sends the request that `write` encodes. Returns the first reply to it: 0 or an errno.
    ///
    /// The kernel replies before the system call returns. Replies to earlier requests are skipped.
    pub(super) fn send_request(&mut self, write: impl FnOnce(&mut NetlinkBatch)) -> i32 {
        write(&mut self.batch);
        self.exchange().unwrap_or_else(|e| errno_of(&e))
    }

    /// Sends the request that `write` encodes, and passes the message that answers it to `parse`.
    /// Returns `None` if the kernel refuses the request.
    pub(super) fn request_message<T>(
        &mut self,
        write: impl FnOnce(&mut NetlinkBatch),
        parse: impl FnOnce(&[u8]) -> Option<T>,
    ) -> Option<T> {
        write(&mut self.batch);
        self.socket.send(self.batch.as_bytes().ok()?).ok()?;
        loop {
            let len = self.socket.receive(&mut self.buffer).ok()?;
            let message = take_message(&mut &self.buffer[..len])?;
            if read_u32(message, 8).is_some_and(|seq| self.batch.contains_seq(seq)) {
                return parse(message).filter(|_| read_result(message).is_none());
            }
        }
    }

    /// Sends the encoded request, and returns the first reply to it: 0 or an errno.
    pub(super) fn exchange(&mut self) -> io::Result<i32> {
        self.socket.send(self.batch.as_bytes()?)?;
        loop {
            let len = self.socket.receive(&mut self.buffer)?;
            let mut datagram = &self.buffer[..len];
            while let Some(message) = take_message(&mut datagram) {
                let is_ours = read_u32(message, 8).is_some_and(|seq| self.batch.contains_seq(seq));
                if let Some(errno) = read_result(message).filter(|_| is_ours) {
                    return Ok(errno);
                }
            }
        }
    }
}

pub(super) fn errno_of(e: &io::Error) -> i32 {
    e.raw_os_error().unwrap_or(libc::EIO)
}

/// Returns 0 or the errno if the message is the kernel's reply to a request.
pub(super) fn read_result(message: &[u8]) -> Option<i32> {
    let is_result = read_u16(message, 4) == Some(NLMSG_ERROR);
    let negative_errno = read_u32(message, NETLINK_HEADER_LEN).filter(|_| is_result)? as i32;
    Some(negative_errno.saturating_neg())
}

/// Removes the first message, including its header, from `bytes`. Returns `None` if there is none
/// or its length is invalid.
pub(super) fn take_message<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = read_u32(bytes, 0)? as usize;
    if len < NETLINK_HEADER_LEN || len > bytes.len() {
        return None;
    }
    let message = &bytes[..len];
    *bytes = &bytes[len.next_multiple_of(4).min(bytes.len())..];
    Some(message)
}

/// Iterates over attributes as (type, value). Stops at an invalid length.
pub(super) struct NetlinkAttributes<'a>(pub(super) &'a [u8]);

impl<'a> Iterator for NetlinkAttributes<'a> {
    type Item = (u16, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let len = read_u16(self.0, 0)? as usize;
        let kind = read_u16(self.0, 2)? & ATTRIBUTE_TYPE_MASK;
        let data = self.0.get(4..len)?;
        self.0 = &self.0[len.next_multiple_of(4).min(self.0.len())..];
        Some((kind, data))
    }
}

pub(super) fn read_u16(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(bytes.get(at..at + 2)?.try_into().ok()?))
}

pub(super) fn read_u32(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}
