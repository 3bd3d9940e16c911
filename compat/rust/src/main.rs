//! Tests two Rust client libraries, redis-rs and fred, against a running cluster. Each library is tested in
//! several modes, such as blocking, async and cluster.
//!
//! `compat/run.py` starts this program with the name of one client, the node to connect to, and the test
//! cases to run. The program prints one line of JSON per case, like the corresponding Python and Node.js
//! programs (see "Runners" in `compat/README.md`).

mod adapter;
mod collections;
mod fred_client;
mod job;
mod redis_rs;
mod workload;

use job::Job;

fn main() {
    let job = Job::from_arguments(std::env::args().skip(1));
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.expect("failed to build the Tokio runtime");
    runtime.block_on(async {
        match job.client.as_str() {
            "redis-rs" => workload::run::<redis_rs::Blocking>(&job).await,
            "redis-rs-async" => workload::run::<redis_rs::Async>(&job).await,
            "redis-rs-cluster" => workload::run::<redis_rs::Cluster>(&job).await,
            "redis-rs-cluster-async" => workload::run::<redis_rs::ClusterAsync>(&job).await,
            "fred" => workload::run::<fred_client::Resp2>(&job).await,
            "fred-resp3" => workload::run::<fred_client::Resp3>(&job).await,
            "fred-cluster" => workload::run::<fred_client::Cluster>(&job).await,
            other => panic!("no such client: {other}"),
        }
    });
    runtime.shutdown_timeout(std::time::Duration::from_millis(100));
}
