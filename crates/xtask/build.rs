//! Stops `cargo xtask` with one message on a system for which blockd cannot be compiled.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let os = std::env::var("CARGO_CFG_TARGET_OS").unwrap_or_default();
    let architecture = std::env::var("CARGO_CFG_TARGET_ARCH").unwrap_or_default();
    // Cargo.toml has the same condition.
    if os != "linux" || !["x86_64", "aarch64"].contains(&architecture.as_str()) {
        println!(
            "cargo::error=blockd needs Linux 6.1 or newer on x86_64 or aarch64, but this is {os} on {architecture}. \
             Use a Linux virtual machine, or a container that is started with `--security-opt seccomp=unconfined`."
        );
    }
}
