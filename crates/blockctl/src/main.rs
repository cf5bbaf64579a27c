//! The `blockctl` binary. The library of the same name holds the implementation.

fn main() -> std::process::ExitCode {
    blockctl::main()
}
