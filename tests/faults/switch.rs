//! A userspace network switch that connects network namespaces, and drops and delays packets on demand.
//!
//! Each namespace acts as one host, and has a TUN device whose file descriptor this process holds. The switch
//! reads each packet from its source device and writes it to its destination device. The usual alternative is
//! a Linux bridge combined with `tc netem` and packet filters. The switch is used instead because it controls
//! each direction between each pair of hosts separately, works on kernels without netem, and needs no extra
//! tools.

use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::ioctl;

/// The maximum number of packets in flight on all delayed links together. Excess packets are dropped, as in a
/// router.
const DELAYED_PACKETS_MAX: usize = 20_000;
/// The largest packet that a device accepts.
const PACKET_BYTES_MAX: usize = 65_536;
/// The seed of the pseudorandom choice of which packets to drop.
const SEED: u64 = 7;

/// The faults applied to the packets that one host sends to another.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct LinkCondition {
    /// Whether all packets are dropped.
    pub(crate) is_cut: bool,
    /// The number of packets that are dropped, out of every thousand.
    pub(crate) loss_per_mille: u64,
    /// The latency added to each packet.
    pub(crate) delay: Duration,
}

/// A delayed packet in flight.
struct DelayedPacket {
    due_at: Instant,
    /// The arrival sequence number, which orders packets that are due at the same time.
    sequence: u64,
    to: usize,
    packet: Vec<u8>,
}

struct SwitchState {
    devices: Vec<File>,
    /// The condition of each link, indexed by the sending host and then by the receiving host.
    conditions: Mutex<Vec<Vec<LinkCondition>>>,
    delayed_packets: Mutex<BinaryHeap<DelayedPacket>>,
    delayed_packet_added: Condvar,
    next_sequence: AtomicU64,
    is_stopping: AtomicBool,
}

/// A running switch. A host's number is the index of its device in the list passed to [`Switch::start`].
pub(crate) struct Switch {
    shared: Arc<SwitchState>,
    threads: Vec<JoinHandle<()>>,
}

impl Switch {
    /// Starts forwarding packets between `devices`. `host_of` maps an IPv4 address to a host.
    pub(crate) fn start(
        devices: Vec<File>,
        host_of: impl Fn([u8; 4]) -> Option<usize> + Clone + Send + 'static,
    ) -> Switch {
        let host_count = devices.len();
        let shared = Arc::new(SwitchState {
            devices,
            conditions: Mutex::new(vec![vec![LinkCondition::default(); host_count]; host_count]),
            delayed_packets: Mutex::default(),
            delayed_packet_added: Condvar::new(),
            next_sequence: AtomicU64::new(0),
            is_stopping: AtomicBool::new(false),
        });
        let mut threads: Vec<_> = (0..host_count)
            .map(|host| {
                let (shared, host_of) = (Arc::clone(&shared), host_of.clone());
                thread::spawn(move || shared.forward_from(host, host_of))
            })
            .collect();
        let delayer = Arc::clone(&shared);
        threads.push(thread::spawn(move || delayer.deliver_delayed()));
        Switch { shared, threads }
    }

    /// Applies `condition` to the packets that host `from` sends to host `to`.
    pub(crate) fn set_condition(&self, from: usize, to: usize, condition: LinkCondition) {
        self.shared.conditions.lock().unwrap()[from][to] = condition;
    }

    /// Stops the switch. The caller must have deleted the devices, because the forwarding threads exit only
    /// when reading from their device fails.
    pub(crate) fn stop(&mut self) {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
        self.shared.delayed_packet_added.notify_all();
        for thread in self.threads.drain(..) {
            // A thread that panicked has already printed its message.
            let _ = thread.join();
        }
    }
}

impl SwitchState {
    /// Forwards the packets that `host` sends, until its device is deleted.
    fn forward_from(&self, host: usize, host_of: impl Fn([u8; 4]) -> Option<usize>) {
        let mut buffer = vec![0; PACKET_BYTES_MAX];
        while let Ok(length) = (&self.devices[host]).read(&mut buffer) {
            let packet = &buffer[..length];
            if let Some(to) = destination(packet).and_then(&host_of) {
                self.forward(host, to, packet);
            }
        }
    }

    fn forward(&self, from: usize, to: usize, packet: &[u8]) {
        let condition = self.conditions.lock().unwrap()[from][to];
        let sequence = self.next_sequence.fetch_add(1, Ordering::Relaxed);
        if condition.is_cut || splitmix64(SEED ^ sequence) % 1_000 < condition.loss_per_mille {
            return;
        }
        if condition.delay.is_zero() {
            return self.deliver(to, packet);
        }
        let mut delayed_packets = self.delayed_packets.lock().unwrap();
        if delayed_packets.len() < DELAYED_PACKETS_MAX {
            let due_at = Instant::now() + condition.delay;
            delayed_packets.push(DelayedPacket { due_at, sequence, to, packet: packet.to_vec() });
            self.delayed_packet_added.notify_one();
        }
    }

    fn deliver(&self, to: usize, packet: &[u8]) {
        // A device that is down or deleted drops packets, like an unplugged cable.
        let _ = (&self.devices[to]).write(packet);
    }

    /// Delivers delayed packets when they are due.
    fn deliver_delayed(&self) {
        let mut delayed_packets = self.delayed_packets.lock().unwrap();
        while !self.is_stopping.load(Ordering::Relaxed) {
            let now = Instant::now();
            let Some(first) = delayed_packets.peek() else {
                delayed_packets = self.delayed_packet_added.wait(delayed_packets).unwrap();
                continue;
            };
            if first.due_at > now {
                let wait = first.due_at - now;
                delayed_packets = self.delayed_packet_added.wait_timeout(delayed_packets, wait).unwrap().0;
                continue;
            }
            if let Some(due_packet) = delayed_packets.pop() {
                drop(delayed_packets);
                self.deliver(due_packet.to, &due_packet.packet);
                delayed_packets = self.delayed_packets.lock().unwrap();
            }
        }
    }
}

// `BinaryHeap` is a max-heap, so the packet that is due first must compare greatest.
impl Ord for DelayedPacket {
    fn cmp(&self, other: &DelayedPacket) -> std::cmp::Ordering {
        (other.due_at, other.sequence).cmp(&(self.due_at, self.sequence))
    }
}

impl PartialOrd for DelayedPacket {
    fn partial_cmp(&self, other: &DelayedPacket) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for DelayedPacket {
    fn eq(&self, other: &DelayedPacket) -> bool {
        (self.due_at, self.sequence) == (other.due_at, other.sequence)
    }
}

impl Eq for DelayedPacket {}

/// The destination of an IPv4 packet; `None` for other packets.
fn destination(packet: &[u8]) -> Option<[u8; 4]> {
    let is_ipv4 = packet.first().is_some_and(|byte| byte >> 4 == 4);
    packet.get(16..20).filter(|_| is_ipv4)?.try_into().ok()
}

/// The output function of the splitmix64 generator, which maps `number` to a pseudorandom value. The switch
/// applies it to each packet's sequence number, which makes packet loss reproducible as long as packets
/// arrive in the same order.
pub(crate) fn splitmix64(number: u64) -> u64 {
    let mut x = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

/// Creates the TUN device `name`, for raw IP packets, in this process's namespace. The device exists until it
/// is deleted or its file is closed.
///
/// # Errors
/// Any OS error, most often a missing permission.
pub(crate) fn tun_device(name: &str) -> io::Result<File> {
    /// `struct ifreq` of linux/if.h, as TUNSETIFF reads it.
    #[repr(C)]
    struct InterfaceRequest {
        name: [u8; 16],
        flags: i16,
        padding: [u8; 22],
    }
    /// `_IOW('T', 202, int)`, as defined in linux/if_tun.h.
    const TUNSETIFF: ioctl::Opcode = 0x4004_54ca;
    /// `IFF_TUN | IFF_NO_PI`, as defined in linux/if_tun.h: a TUN device that adds no header to packets.
    const TUN_WITHOUT_HEADER: i16 = 0x0001 | 0x1000;

    let mut request = InterfaceRequest { name: [0; 16], flags: TUN_WITHOUT_HEADER, padding: [0; 22] };
    // The last byte stays zero, to terminate the C string.
    request.name[..15].iter_mut().zip(name.bytes()).for_each(|(to, from)| *to = from);
    let file = File::options().read(true).write(true).open("/dev/net/tun")?;
    #[expect(unsafe_code, reason = "creating a TUN device requires an ioctl")]
    // SAFETY: TUNSETIFF reads and writes one `struct ifreq` of 40 bytes, and `InterfaceRequest` has the same
    // size and layout.
    unsafe {
        ioctl::ioctl(&file, ioctl::Updater::<TUNSETIFF, InterfaceRequest>::new(&mut request))?;
    }
    Ok(file)
}

mod tests {
    use super::*;

    #[test]
    fn delayed_packets_are_delivered_in_order_of_their_due_time() {
        let now = Instant::now();
        let packet = |ms, sequence| DelayedPacket {
            due_at: now + Duration::from_millis(ms),
            sequence,
            to: 0,
            packet: Vec::new(),
        };
        let mut heap = BinaryHeap::from([packet(20, 1), packet(10, 3), packet(10, 2)]);
        let order: Vec<u64> = std::iter::from_fn(|| heap.pop()).map(|packet| packet.sequence).collect();
        assert_eq!(order, [2, 3, 1]);
    }

    #[test]
    fn a_destination_is_read_from_ipv4_packets_only() {
        let mut packet = vec![0; 20];
        packet[0] = 0x45;
        packet[16..].copy_from_slice(&[198, 18, 3, 4]);
        assert_eq!(destination(&packet), Some([198, 18, 3, 4]));
        assert_eq!(destination(&packet[..19]), None);
        packet[0] = 0x60;
        assert_eq!(destination(&packet), None);
    }

    #[test]
    fn the_packet_loss_rate_matches_the_configured_rate() {
        let lost = (0..100_000).filter(|number| splitmix64(SEED ^ number) % 1_000 < 50).count();
        assert!((4_500..5_500).contains(&lost), "{lost}");
    }
}
