//! Tests of batching against a fake kernel socket.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;

use parking_lot::Mutex;
use proptest::prelude::*;
use quinn::udp::EcnCodepoint;

use super::*;

/// A description of one transmit from quinn.
#[derive(Copy, Clone, Debug)]
struct FakeTransmit {
    port: u16,
    ecn: Option<EcnCodepoint>,
    size: usize,
    bytes: usize,
}

const TEN: FakeTransmit = FakeTransmit { port: 1, ecn: None, size: 1_452, bytes: 14_520 };

impl FakeTransmit {
    fn send(self, socket: &dyn AsyncUdpSocket, mark: usize) -> io::Result<()> {
        socket.try_send(&Transmit {
            destination: ([127, 0, 0, 1], self.port).into(),
            ecn: self.ecn,
            contents: &vec![mark as u8; self.bytes],
            segment_size: (self.bytes > self.size).then_some(self.size),
            src_ip: None,
        })
    }
}

type Datagram = (SocketAddr, Option<EcnCodepoint>, Vec<u8>);

/// A fake socket that splits each transmit into datagrams, and records them by call.
#[derive(Debug, Default)]
struct Kernel {
    calls: Mutex<Vec<Vec<Datagram>>>,
    is_full: AtomicBool,
    is_awaited: AtomicBool,
}

impl Kernel {
    fn datagrams_by_call(&self) -> Vec<usize> {
        self.calls.lock().iter().map(Vec::len).collect()
    }
}

impl AsyncUdpSocket for Kernel {
    fn try_send(&self, transmit: &Transmit) -> io::Result<()> {
        if self.is_full.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let cut = transmit.contents.chunks(transmit.segment_size.unwrap_or(usize::MAX));
        assert!(transmit.contents.len() <= 65_507 && cut.len() <= 64);
        let datagram = |bytes: &[u8]| (transmit.destination, transmit.ecn, bytes.to_vec());
        self.calls.lock().push(cut.map(datagram).collect());
        Ok(())
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Poller(self))
    }

    fn poll_recv(
        &self,
        _: &mut Context,
        _: &mut [IoSliceMut<'_>],
        _: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn max_transmit_segments(&self) -> usize {
        64
    }
}

#[derive(Debug)]
struct Poller(Arc<Kernel>);

impl UdpPoller for Poller {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context) -> Poll<io::Result<()>> {
        self.0.is_awaited.store(true, Ordering::Relaxed);
        Poll::Pending
    }
}

/// Returns a task that sends like quinn's driver: two transmits per poll, retrying any that found the socket full.
fn connection(kernel: &Arc<Kernel>, all: &[FakeTransmit]) -> impl Future<Output = ()> {
    let socket = Socket(kernel.clone());
    let mut left: VecDeque<_> = all.iter().copied().enumerate().collect();
    drive(Box::pin(poll_fn(move |_| {
        for _ in 0..2 {
            if let Some(&(mark, next)) = left.front()
                && next.send(&socket, mark).is_ok()
            {
                left.pop_front();
            }
        }
        Poll::Pending
    })))
}

fn turn(task: Pin<&mut impl Future<Output = ()>>) {
    assert!(task.poll(&mut Context::from_waker(Waker::noop())).is_pending());
}

#[test]
fn forty_datagrams_are_sent_in_one_call_and_none_waits_for_the_next_poll() {
    let kernel = Arc::default();
    let mut task = pin!(connection(&kernel, &[TEN; 5]));
    turn(task.as_mut());
    assert_eq!(kernel.datagrams_by_call(), [40]);
    turn(task);
    assert_eq!(kernel.datagrams_by_call(), [40, 10]);
}

#[test]
fn a_batch_waits_until_a_full_socket_is_writable() {
    let kernel = Arc::<Kernel>::default();
    let mut task = pin!(connection(&kernel, &[TEN]));
    kernel.is_full.store(true, Ordering::Relaxed);
    turn(task.as_mut());
    assert!(kernel.is_awaited.load(Ordering::Relaxed));
    kernel.is_full.store(false, Ordering::Relaxed);
    turn(task);
    assert_eq!(kernel.datagrams_by_call(), [10]);
}

#[test]
fn a_transmit_outside_a_driver_is_sent_immediately() {
    let kernel = Arc::<Kernel>::default();
    TEN.send(&Socket(kernel.clone()), 0).unwrap();
    assert_eq!(kernel.datagrams_by_call(), [10]);
}

fn fake_transmit() -> impl Strategy<Value = FakeTransmit> {
    let sized = |size| FakeTransmit { size, bytes: 10 * size, ..TEN };
    prop_oneof![
        8 => Just(TEN),
        1 => Just(FakeTransmit { port: 2, ..TEN }),
        1 => Just(FakeTransmit { ecn: Some(EcnCodepoint::Ect0), ..TEN }),
        2 => (1..TEN.bytes).prop_map(|bytes| FakeTransmit { bytes, ..TEN }),
        1 => (1_200..=6_400_usize).prop_map(sized),
        // A single datagram, such as a path probe.
        2 => (1..3_000_usize).prop_map(|size| FakeTransmit { size, bytes: size, ..TEN }),
    ]
}

proptest! {
    #[test]
    fn the_same_datagrams_leave_in_the_same_order_whenever_the_socket_is_full(
        all in proptest::collection::vec(fake_transmit(), 0..30),
        full in proptest::collection::vec(any::<bool>(), 0..20),
    ) {
        let direct = Kernel::default();
        let kernel = Arc::<Kernel>::default();
        for (mark, fake_transmit) in all.iter().enumerate() {
            fake_transmit.send(&direct, mark).unwrap();
        }
        let mut task = pin!(connection(&kernel, &all));
        for is_full in full.into_iter().chain(all.iter().map(|_| false)) {
            kernel.is_full.store(is_full, Ordering::Relaxed);
            turn(task.as_mut());
        }
        prop_assert!(kernel.calls.lock().concat() == direct.calls.lock().concat());
    }
}
