//! Packs the program's relocations (`DT_RELR`), which saves half a megabyte on disk and in memory.
//! glibc supports that since 2.36. The static builds leave it out, because Zig links them.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var("TARGET").is_ok_and(|target| target.ends_with("-linux-gnu")) {
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
}
