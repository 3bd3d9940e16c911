//! The setting `wan-delay-ms`, which imitates distant datacenters on one machine, without privileges.

use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep_until};

use crate::worker::node::Node;

const CHUNK_BYTES_MAX: usize = 32 << 10;
const CHUNKS_IN_FLIGHT_MAX: usize = 512;

/// Returns `socket`, which is connected to `address`, or a connection to a relay that delays its traffic.
pub(super) async fn add_wan_delay(node: &Node, address: &str, socket: TcpStream) -> io::Result<TcpStream> {
    let (delay, topology) =
        (Duration::from_millis(node.config.load().wan_delay_ms), node.topology.load_full());
    let mut members = topology.iter().flat_map(|topology| topology.current_members());
    if delay.is_zero()
        || !members.any(|member| {
            member.peer_addr.to_string() == address && member.datacenter != node.config.load().datacenter
        })
    {
        return Ok(socket);
    }
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let (near_end, (relay, from)) =
        tokio::try_join!(TcpStream::connect(listener.local_addr()?), listener.accept())?;
    if from != near_end.local_addr()? {
        return Err(io::Error::other("another process has connected to the relay of wan-delay-ms"));
    }
    near_end.set_nodelay(true).and(relay.set_nodelay(true))?;
    let ((from_node, to_node), (from_peer, to_peer)) = (relay.into_split(), socket.into_split());
    forward(from_node, to_peer, delay);
    forward(from_peer, to_node, delay);
    Ok(near_end)
}

fn forward(mut reader: OwnedReadHalf, mut writer: OwnedWriteHalf, delay: Duration) {
    let (sender, mut receiver) = tokio::sync::mpsc::channel(CHUNKS_IN_FLIGHT_MAX);
    spawn_local(async move {
        let mut buffer = Vec::with_capacity(CHUNK_BYTES_MAX);
        while matches!(reader.read_buf(&mut buffer).await, Ok(1..))
            && sender.send((Instant::now() + delay, buffer.clone())).await.is_ok()
        {
            buffer.clear();
        }
    });
    spawn_local(async move {
        while let Some((due_at, chunk)) = receiver.recv().await {
            sleep_until(due_at).await;
            writer.write_all(&chunk).await?;
        }
        io::Result::Ok(())
    });
}
