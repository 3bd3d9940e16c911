//! Compiles Gyre's own RocksDB memtable (the C++ code in `memtable/`) against the RocksDB headers bundled
//! with `librocksdb-sys`.

fn main() {
    #[cfg(feature = "rocksdb")]
    memtable();
    println!("cargo::rerun-if-changed=build.rs");
}

#[cfg(feature = "rocksdb")]
fn memtable() {
    const SOURCES: &str = "memtable";
    println!("cargo::rerun-if-changed={SOURCES}");
    let headers = std::env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")
        .expect("librocksdb-sys exports its manifest directory");
    let headers = std::path::Path::new(&headers).join("rocksdb");
    let target = std::env::var("CARGO_CFG_TARGET_OS").expect("Cargo sets CARGO_CFG_TARGET_OS");
    let system = if target == "macos" { "OS_MACOSX" } else { "OS_LINUX" };
    cc::Build::new()
        .cpp(true)
        .std("c++20")
        .file(format!("{SOURCES}/rows.cc"))
        .include(headers.join("include"))
        .include(headers)
        // RocksDB's headers depend on these macros, so the definitions must match those with which
        // `librocksdb-sys` compiles RocksDB.
        .define("NDEBUG", None)
        .define(system, None)
        .define("ROCKSDB_PLATFORM_POSIX", None)
        .define("ROCKSDB_LIB_IO_POSIX", None)
        .define("HAVE_ALIGNED_NEW", None)
        .define("HAVE_UINT128_EXTENSION", None)
        .flag_if_supported("-Wno-unused-parameter")
        // Stop at the first error. If RocksDB's headers have changed, that error explains the problem, and
        // later errors would only make it harder to find.
        .flag_if_supported("-Wfatal-errors")
        .cargo_metadata(false)
        .compile("gyre_memtable");
    let out = std::env::var("OUT_DIR").expect("Cargo sets OUT_DIR");
    println!("cargo::rustc-link-search=native={out}");
    // Link the whole archive. The memtable registers itself with RocksDB at startup, and no other code refers
    // to its symbols, so the linker would otherwise leave it out.
    println!("cargo::rustc-link-lib=static:+whole-archive,-bundle=gyre_memtable");
}
