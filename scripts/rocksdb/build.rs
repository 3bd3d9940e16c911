//! Passes the locations of the RocksDB sources and of the LZ4 and Zstandard headers to `src/main.rs`.

fn main() {
    for name in ["ROCKSDB_CARGO_MANIFEST_DIR", "LZ4_INCLUDE", "ZSTD_INCLUDE"] {
        let path =
            std::env::var(format!("DEP_{name}")).unwrap_or_else(|_| panic!("no dependency set DEP_{name}"));
        println!("cargo::rustc-env={name}={path}");
    }
    let target = std::env::var("TARGET").expect("Cargo sets TARGET");
    println!("cargo::rustc-env=TARGET={target}");
}
