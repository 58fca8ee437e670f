//! One node's servers on loopback, under a membership view that never changes. It prints its address, reads those of
//! all nodes as one line, says when the metadata has its copies, and ends with its input.
//!
//! It uses only what release 0.3 has, so that it can be linked against that too.

use base::{Incarnation, NodeId};
use fabric::{ClusterKey, Endpoint, Peer, Role};
use lustre_like_fs::{Client, Config, Options, Servers};
use membership::{Node, View};
use std::path::Path;
use std::sync::Arc;
use tokio::sync::watch;

pub const SERVERS: u32 = 3;
pub const INCARNATION: Incarnation = Incarnation(1);
/// The environment variable with the key of this run's links.
pub const KEY_VARIABLE: &str = "SSI_BENCH_CROWD_KEY";

pub async fn bind(node: u32, key: ClusterKey) -> Result<Endpoint, fabric::Error> {
    let local = Peer { node: NodeId(node), role: Role::Data };
    let mut config = fabric::Config::new(local, ([127, 0, 0, 1], 0).into(), key, "crowd");
    config.providers = vec![fabric::Provider::Tcp];
    Endpoint::bind(config).await
}

pub fn view_of(addresses: &str) -> watch::Sender<Arc<View>> {
    let row = |(id, address): (u32, &str)| Node {
        id,
        data_address: address.into(),
        incarnation: INCARNATION.0,
        ..Node::default()
    };
    let nodes = (1..).zip(addresses.split_whitespace()).map(row).collect();
    watch::Sender::new(Arc::new(View {
        epoch: 1,
        mds: 1,
        nodes,
        voters: (1..=SERVERS).collect(),
        ..View::default()
    }))
}

pub fn run(node: &str, directory: &str) -> Result<(), Box<dyn std::error::Error>> {
    let (node, directory) = (node.parse()?, Path::new(directory).join(node));
    // As many as a data daemon has.
    let workers = (std::thread::available_parallelism()?.get() / 2).clamp(1, 16);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(workers).enable_all().build()?;
    runtime.block_on(async {
        let endpoint = bind(node, ClusterKey::parse(&std::env::var(KEY_VARIABLE)?)?).await?;
        println!("{}", endpoint.address());
        let view = view_of(&std::io::stdin().lines().next().ok_or("no addresses")??);
        let config = Config {
            node: NodeId(node),
            mds: NodeId(1),
            mdt_dir: directory.join("mdt"),
            ost_dir: directory.join("ost"),
        };
        let mut options = Options::default();
        options.metadata_cache_mib = 512;
        let _servers = Servers::start_with(config, options, endpoint.clone(), view.subscribe()).await?;
        let client = Client::new(endpoint, INCARNATION, view.subscribe());
        let overview =
            lustre_like_fs::admin::Request { call: Some(lustre_like_fs::admin::Call::Overview(())) };
        while !client.administer(overview.clone()).await?.overview.has_metadata_copies {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
        println!("ready");
        std::io::read_to_string(std::io::stdin())?;
        std::process::exit(0)
    })
}
