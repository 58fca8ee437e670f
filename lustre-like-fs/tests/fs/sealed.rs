//! Sealed payloads, between nodes whose connections pass through relays that watch and damage them.

use crate::common::*;
use fabric::decoder::{ConnectionSide, DecodedElement, StreamDecoder};
use fabric::payload::Cipher::{self, Aegis, AesGcm};
use lustre_like_fs::{Client, Options, Servers, StripePattern};
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};

const MIB: usize = 1 << 20;
const PIECE: usize = 128 << 10;
/// The prefix of a bare record that holds a whole piece.
const BARE: u32 = PIECE as u32 | 3 << 24;

type Damage = fn(&mut Vec<u8>, &[Vec<u8>]);

#[derive(Default)]
struct Wire {
    pieces: Vec<Vec<u8>>,
    /// Strikes the piece with this number, and knows the earlier ones.
    damage: Option<(usize, Damage)>,
}

/// Copies one direction of a connection: its handshake as it comes, and then record by record.
async fn pass(
    side: ConnectionSide,
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    wire: Arc<Mutex<Wire>>,
) -> std::io::Result<()> {
    let (mut decoder, mut seen) = (StreamDecoder::new(side), Vec::new());
    while !matches!(seen[..], [DecodedElement::Terms(_)]) {
        let byte = from.read_u8().await?;
        to.write_u8(byte).await?;
        seen = decoder.hear(&[byte]);
    }
    loop {
        let prefix = from.read_u32_le().await?;
        let mut body = vec![0; prefix as usize % (1 << 24)];
        from.read_exact(&mut body).await?;
        if prefix == BARE {
            let Wire { pieces, damage } = &mut *wire.lock();
            damage.take_if(|(at, _)| *at == pieces.len()).inspect(|(_, damage)| damage(&mut body, pieces));
            pieces.push(body.clone());
        }
        to.write_all(&[&prefix.to_le_bytes()[..], &body].concat()).await?;
    }
}

async fn relay(to: SocketAddr, wire: Arc<Mutex<Wire>>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            let Ok(far) = TcpStream::connect(to).await else { return };
            let [near, far] = [near, far].map(|stream| (stream.set_nodelay(true), stream.into_split()).1);
            tokio::spawn(pass(ConnectionSide::Dialling, near.0, far.1, wire.clone()));
            tokio::spawn(pass(ConnectionSide::Accepting, far.0, near.1, wire.clone()));
        }
    });
    address
}

/// Nodes 1 and 2 have the copies of a file, and node 3 is its client.
struct Site {
    client: Client,
    ino: u64,
    wire: Arc<Mutex<Wire>>,
    servers: Vec<Servers>,
    _view: tokio::sync::watch::Sender<Arc<membership::View>>,
    directory: tempfile::TempDir,
}

impl Site {
    async fn start(ciphers: [Cipher; 3]) -> Site {
        let (wire, directory) = (Arc::<Mutex<Wire>>::default(), tempfile::tempdir().unwrap());
        let (endpoints, mut addresses) = ([bind(1).await, bind(2).await, bind(3).await], Vec::new());
        for endpoint in &endpoints {
            addresses.push(relay(endpoint.address(), wire.clone()).await);
        }
        let (view, views) = tokio::sync::watch::channel(Arc::new(view(&addresses)));
        let (mut servers, mut options) = (Vec::new(), Options::default());
        for ((node, endpoint), cipher) in (1..).zip(&endpoints).zip(ciphers) {
            (options.cipher, options.storage) = (cipher, node < 3);
            let config = config(node, directory.path());
            servers.push(
                Servers::start_with(config, options.clone(), endpoint.clone(), views.clone()).await.unwrap(),
            );
        }
        let client = Client::with_options(endpoints[2].clone(), INCARNATION, views, &options);
        let on_first = StripePattern { stripe_count: 1, start: 1, ..StripePattern::default() };
        client.setstripe("file", on_first, 0, 0).await.unwrap();
        let ino = client.resolve("file", 0, 0).await.unwrap().attr.unwrap().ino;
        // The nodes learn each other's ciphers.
        client.write(ino, 0, vec![0; 100_000].into()).await.unwrap();
        Site { client, ino, wire, servers, _view: view, directory }
    }

    async fn write_and_read(&self, byte: u8) {
        self.wire.lock().pieces.clear();
        self.client.write(self.ino, 0, vec![byte; MIB].into()).await.unwrap();
        assert!(read(&self.client, self.ino, 0, MIB as u32).await.unwrap() == vec![byte; MIB]);
        for node in [1, 2] {
            let name = format!("{node}/ost/objects/{:02x}/{:016x}.0", self.ino as u8, self.ino);
            assert!(std::fs::read(self.directory.path().join(name)).unwrap() == vec![byte; MIB]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_primary_forwards_the_ciphertext_unless_the_other_copy_requires_another_cipher() {
    for (ciphers, is_forwarded) in
        [([Aegis; 3], true), ([Aegis, Aegis, AesGcm], true), ([Aegis, AesGcm, Aegis], false)]
    {
        let site = Site::start(ciphers).await;
        site.write_and_read(7).await;
        let pieces = site.wire.lock().pieces.concat();
        let [written, forwarded, read] = pieces.as_chunks::<MIB>().0 else {
            panic!("{} bytes", pieces.len())
        };
        assert_eq!((written == forwarded, written == read), (is_forwarded, false), "{ciphers:?}");
        assert!(!pieces.as_chunks().0.contains(&[7; 16]), "plaintext on the wire");
        assert_eq!(
            site.servers.iter().map(|servers| servers.traffic().sealed_bytes).sum::<u64>(),
            3 * MIB as u64
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flipped_dropped_or_repeated_piece_changes_no_byte() {
    let site = Site::start([Cipher::fastest(); 3]).await;
    let damages: [Damage; 3] = [
        |piece, _| piece[70_000] ^= 1,
        |piece, earlier| piece.clone_from(&earlier[earlier.len() - 1]),
        |piece, _| piece.clear(),
    ];
    for (kind, damage) in (1..).zip(damages) {
        // On the way to the primary, to the other copy, and to the reader.
        for hop in 0..3 {
            site.wire.lock().damage = Some((usize::from(hop) * MIB / PIECE + 2, damage));
            site.write_and_read(10 * kind + hop).await;
            assert!(site.wire.lock().damage.is_none(), "damage {kind} has not struck on hop {hop}");
        }
    }
}
