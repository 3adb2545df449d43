//! Full-duplex links of limited speed between each machine and a switch.
//!
//! TCP lets a short message on another connection overtake long ones. This is modeled as two
//! queues per direction: long frames wait for all earlier frames, and short ones only for short.

use std::collections::BTreeMap;

use super::network::Host;

pub const SHORT_BYTES: u64 = 256 << 10;

/// One direction of a link.
#[derive(Clone, Copy, Default)]
pub struct Wire {
    pub bytes: u64,
    all_done: u64,
    short_done: u64,
}

#[derive(Default)]
pub struct Links {
    pub ns_per_byte: u64,
    /// Whether connections take turns, one long frame at a time. Otherwise a connection's whole
    /// backlog precedes the later frames of the others, which TCP would not starve like that.
    pub is_fair: bool,
    /// Hosts that are processes on the machine of another host.
    pub guests: BTreeMap<Host, Host>,
    pub outgoing: BTreeMap<Host, Wire>,
    pub incoming: BTreeMap<Host, Wire>,
}

impl Links {
    /// Queues a frame from one host to another, and returns when it has crossed both links.
    pub fn carry(&mut self, now: u64, hosts: [Host; 2], size: u64) -> u64 {
        let [from, to] = hosts.map(|host| self.guests.get(&host).copied().unwrap_or(host));
        if from == to {
            return now;
        }
        let duration = size * self.ns_per_byte;
        let cross = |wire: &mut Wire| {
            wire.bytes += size;
            wire.all_done = wire.all_done.max(now) + duration;
            if size > SHORT_BYTES {
                return wire.all_done;
            }
            wire.short_done = wire.short_done.max(now) + duration;
            wire.short_done
        };
        cross(self.outgoing.entry(from).or_default())
            .max(cross(self.incoming.entry(to).or_default()))
    }
}
