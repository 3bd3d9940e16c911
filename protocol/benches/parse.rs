//! Benchmarks Gyre's request parsing and reply writing, and compares them with the `redis-protocol` crate.

use std::hint::black_box;

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use gyre_protocol::{Limits, Parsed, Parser, Resp, Writer};
use redis_protocol::resp2;

/// The number of requests that a pipelining client sends at once, and that therefore share one read buffer.
const PIPELINE_DEPTH: usize = 16;

/// The pipelines to parse, each with its benchmark name. A pipeline repeats one of the requests that
/// `redis-benchmark -d 64` sends (`-d 64` selects 64-byte values).
fn pipelines() -> [(&'static str, Vec<u8>); 3] {
    let set = format!("*3\r\n$3\r\nSET\r\n$16\r\nkey:000000000001\r\n$64\r\n{}\r\n", "x".repeat(64));
    [
        ("set", set.repeat(PIPELINE_DEPTH).into_bytes()),
        ("get", "*2\r\n$3\r\nGET\r\n$16\r\nkey:000000000001\r\n".repeat(PIPELINE_DEPTH).into_bytes()),
        ("inline", "PING\r\n".repeat(PIPELINE_DEPTH).into_bytes()),
    ]
}

fn parse_all(parser: &mut Parser, stream: &[u8]) {
    let mut unparsed = stream;
    while let Ok(Parsed::Request { consumed }) = parser.parse(black_box(unparsed), &Limits::DEFAULT) {
        black_box(parser.args(unparsed).arg(1));
        unparsed = unparsed.get(consumed..).unwrap_or_default();
    }
}

fn bench_request_parsing(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("request");
    group.throughput(Throughput::Elements(PIPELINE_DEPTH as u64));
    for (name, stream) in pipelines() {
        let mut parser = Parser::new();
        group.bench_function(BenchmarkId::new("gyre", name), |bencher| {
            bencher.iter(|| parse_all(&mut parser, &stream));
        });
        if name != "inline" {
            group.bench_function(BenchmarkId::new("redis-protocol", name), |bencher| {
                bencher.iter(|| {
                    let mut unparsed = &stream[..];
                    while let Ok(Some((frame, consumed))) = resp2::decode::decode(black_box(unparsed)) {
                        black_box(frame);
                        unparsed = unparsed.get(consumed..).unwrap_or_default();
                    }
                });
            });
        }
    }
    group.finish();
}

fn bench_reply_writing(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("reply");
    group.throughput(Throughput::Elements(PIPELINE_DEPTH as u64));
    let value = [b'x'; 64];
    let mut out = Vec::with_capacity(64 << 10);
    let mut bench = |name: &str, write: &dyn Fn(&mut Writer<'_>)| {
        group.bench_function(name, |bencher| {
            bencher.iter(|| {
                out.clear();
                let mut writer = Writer::new(&mut out, Resp::Two);
                for _ in 0..PIPELINE_DEPTH {
                    write(&mut writer);
                }
                black_box(out.len());
            });
        });
    };
    bench("gyre/ok", &|writer| writer.ok());
    bench("gyre/integer", &|writer| writer.integer(black_box(123_456)));
    bench("gyre/bulk64", &|writer| writer.bulk(black_box(&value)));
    group.bench_function("redis-protocol/bulk64", |bencher| {
        let frame = resp2::types::OwnedFrame::BulkString(value.to_vec());
        let mut out = vec![0; 128];
        bencher.iter(|| {
            for _ in 0..PIPELINE_DEPTH {
                black_box(resp2::encode::encode(black_box(&mut out), &frame, false).is_ok());
            }
        });
    });
    group.finish();
}

criterion_group!(benches, bench_request_parsing, bench_reply_writing);
criterion_main!(benches);
