//! Compiles RocksDB into `DIRECTORY/librocksdb.a`. Usage: `gyre-rocksdb DIRECTORY`.
//!
//! Uses the sources and the compiler settings of the `librocksdb-sys` crate. Like the `unity` target of RocksDB's
//! Makefile, it combines sources into large translation units, here about one per directory. Compiling them
//! individually spends most of the time parsing the same headers.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Instant;
use std::{env, fs, process, thread};

const CRATE: &str = env!("ROCKSDB_CARGO_MANIFEST_DIR");
const TARGET: &str = env!("TARGET");

/// The path prefix and the optimization level of each translation unit. A source belongs to the first prefix that
/// matches. Code that is not on the request path gets a lower level.
const PARTS: [(&str, u32); 13] = [
    ("db/db_impl/", 3),
    ("db/compaction/", 3),
    ("db/blob/", 1),
    ("db/", 3),
    ("table/block_based/", 3),
    ("table/", 3),
    ("utilities/transactions/", 1),
    ("utilities/", 1),
    ("options/", 1),
    ("env/", 3),
    ("util/", 3),
    ("cache/", 3),
    ("", 3),
];

/// Path prefixes of sources that Gyre does not use.
const UNUSED: [&str; 12] = [
    "test_util/transaction_test_util",
    "tools/",
    "utilities/blob_db/",
    "utilities/cache_dump_load",
    "utilities/cassandra/",
    "utilities/convenience/",
    "utilities/env_mirror",
    "utilities/fault_injection",
    "utilities/leveldb_options/",
    "utilities/option_change_migration/",
    "utilities/persistent_cache/",
    "utilities/simulator_cache/",
];

/// One translation unit.
struct Part {
    file: PathBuf,
    opt_level: u32,
    /// Total size of its sources without headers, as an estimate of the compile time.
    bytes: u64,
}

fn main() {
    let directory = PathBuf::from(env::args().nth(1).expect("usage: gyre-rocksdb DIRECTORY"));
    fs::create_dir_all(&directory).expect("failed to create the output directory");
    let parts = write_parts(&directory);
    compile(&parts, &directory);
    let objects = parts.iter().map(|part| part.file.with_extension("o"));
    settings(&directory).objects(objects).compile("rocksdb");
}

/// The compiler settings: those of the build script of `librocksdb-sys`, with two changes for speed.
fn settings(directory: &Path) -> cc::Build {
    let sources = Path::new(CRATE).join("rocksdb");
    let mut build = cc::Build::new();
    build.cpp(true).std("c++20").target(TARGET).host(TARGET).opt_level(3).debug(false).warnings(false);
    build.cargo_metadata(false).out_dir(directory);
    build.include(&sources).include(sources.join("include")).include(CRATE);
    build.include(env!("LZ4_INCLUDE")).include(env!("ZSTD_INCLUDE"));
    build.flag("-include").flag("cstdint");
    let mut defines = vec!["NDEBUG", "LZ4", "ZSTD", "HAVE_ALIGNED_NEW", "HAVE_UINT128_EXTENSION"];
    defines.extend(["ROCKSDB_PLATFORM_POSIX", "ROCKSDB_LIB_IO_POSIX"]);
    // Gyre does not read RocksDB's per-thread counters, which cost a function call in every key comparison.
    defines.extend(["NPERF_CONTEXT", "NIOSTATS_CONTEXT"]);
    // The library is linked only into executables. With `-fPIC`, the compiler must assume that another library
    // can replace any function, and so cannot inline it.
    build.pic(false).flag("-fPIE");
    if TARGET.contains("linux") {
        defines.extend(["OS_LINUX", "ROCKSDB_SCHED_GETCPU_PRESENT", "ROCKSDB_AUXV_GETAUXVAL_PRESENT"]);
        defines.extend(["ROCKSDB_FALLOCATE_PRESENT", "ROCKSDB_RANGESYNC_PRESENT"]);
    } else {
        defines.push("OS_MACOSX");
    }
    for define in defines {
        build.define(define, "1");
    }
    // The same CPU features that .cargo/config.toml enables for Rust.
    if TARGET.starts_with("x86_64") {
        build.flag("-march=x86-64-v2").flag("-mpclmul");
    } else {
        build.flag("-march=armv8-a+crc+aes+crypto");
    }
    build
}

/// Writes the translation units. Returns the largest first, so that all cores finish at about the same time.
fn write_parts(directory: &Path) -> Vec<Part> {
    let list = fs::read_to_string(Path::new(CRATE).join("rocksdb_lib_sources.txt"))
        .expect("failed to read the source list of librocksdb-sys");
    // The crate provides its own build_version.cc.
    let is_used = |source: &&str| {
        *source != "util/build_version.cc" && !UNUSED.iter().any(|start| source.starts_with(start))
    };
    let mut sources: Vec<&str> = list.split_whitespace().filter(is_used).collect();
    let mut parts = Vec::new();
    for (number, (start, opt_level)) in PARTS.into_iter().enumerate() {
        let (matching, others) =
            sources.into_iter().partition::<Vec<_>, _>(|source| source.starts_with(start));
        sources = others;
        let size = |source: &&str| {
            fs::metadata(Path::new(CRATE).join("rocksdb").join(source))
                .expect("a listed source is missing")
                .len()
        };
        let mut text: String = matching.iter().map(|source| format!("#include \"{source}\"\n")).collect();
        if start.is_empty() {
            text.push_str("#include \"build_version.cc\"\n");
        }
        let file = directory.join(format!("part{number}.cc"));
        fs::write(&file, text).expect("failed to write to the output directory");
        parts.push(Part { file, opt_level, bytes: matching.iter().map(size).sum() });
    }
    parts.sort_by_key(|part| std::cmp::Reverse(part.bytes));
    parts
}

/// Compiles the parts in parallel, one per core, and prints the progress.
fn compile(parts: &[Part], directory: &Path) {
    let total_bytes: u64 = parts.iter().map(|part| part.bytes).sum();
    let (started, next, done) = (Instant::now(), Mutex::new(parts.iter()), Mutex::new(0));
    let compile_next = || {
        while let Some(part) = next.lock().ok().and_then(|mut parts| parts.next()) {
            let mut command = settings(directory).opt_level(part.opt_level).get_compiler().to_command();
            let status =
                command.arg("-c").arg(&part.file).arg("-o").arg(part.file.with_extension("o")).status();
            if !status.is_ok_and(|status| status.success()) {
                eprintln!("RocksDB: compiler command failed: {command:?}");
                process::exit(1);
            }
            let mut done = done.lock().expect("the progress lock is poisoned");
            *done += part.bytes;
            let left = started.elapsed().as_secs() * (total_bytes - *done) / *done;
            eprintln!(
                "RocksDB: {} % compiled, about {} min {} s left",
                *done * 100 / total_bytes,
                left / 60,
                left % 60
            );
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(compile_next);
        }
    });
}
