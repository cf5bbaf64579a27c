//! The code that is generated from the `.proto` files is current.
//!
//! That code is committed, so that a build needs no generator. After changing a `.proto` file, run
//! `UPDATE_GENERATED=1 cargo test -p xtask generated`. The test is in this package because it must compile while the
//! generated code is out of date.

use anyhow::{Context, Result, ensure};
use e2e::binaries::workspace_root;
use prost_build::{Config, Method, Module, Service, ServiceGenerator};
use prost_reflect::{DynamicMessage, EnumDescriptor};
use protox::Compiler;
use std::cell::RefCell;
use std::fs;
use std::path::{Path, PathBuf};
use std::rc::Rc;

const SCHEMA: &str = "crates/control/schema/proto";

fn proto_files(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(proto_files(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "proto") {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

/// Parses all files below `directory`, which may import the schema. Thanks to protox, nobody needs `protoc`.
fn parse(directory: &str) -> Result<Compiler> {
    let root = workspace_root().join(directory);
    let files = proto_files(&root)?;
    let mut compiler = Compiler::new([root, workspace_root().join(SCHEMA)])?;
    compiler.include_source_info(true).include_imports(true).open_files(files)?;
    Ok(compiler)
}

/// Returns the code of one protobuf package.
fn generate(compiler: &Compiler, config: &mut Config, package: &str) -> Result<String> {
    let files = compiler.file_descriptor_set().file.into_iter();
    let requests = files.map(|file| (Module::from_protobuf_package_name(file.package()), file));
    let mut modules = config.generate(requests.collect())?;
    modules.remove(&Module::from_protobuf_package_name(package)).context("no code was generated")
}

/// Like [`generate`], and obeys the options of `options.proto`.
fn messages(compiler: &Compiler, config: &mut Config, package: &str) -> Result<String> {
    config.enable_type_names().extern_path(".google.protobuf.Any", "::schema::Any");
    let mut with_secrets = Vec::new();
    for message in compiler.descriptor_pool().all_messages() {
        let path = format!(".{}", message.full_name());
        if let Some(rust_type) = text(&message.options(), "rust_type") {
            config.extern_path(&path, rust_type);
        }
        if let Some(traits) = text(&message.options(), "rust_derive") {
            config.message_attribute(&path, format!("#[derive({traits})]"));
        }
        if message.package_name() == package && message.fields().any(|field| flag(&field.options(), "secret"))
        {
            with_secrets.push(message);
        }
    }
    config.skip_debug(with_secrets.iter().map(|message| format!(".{}", message.full_name())));
    let mut code = generate(compiler, config, package)?;
    code.extend(with_secrets.iter().map(|message| format!("redacted!({});\n", message.name())));
    Ok(code)
}

/// Returns the code of a package of rows and commands.
fn stored_messages(compiler: &Compiler, config: &mut Config, package: &str) -> Result<String> {
    // Applying a command must be deterministic, so every map is ordered.
    let code = messages(compiler, config.btree_map(["."]), package)?;
    // prost cannot know that a `rust_type` may lack `Hash`.
    Ok(code.replace("Hash, ::prost::", "::prost::"))
}

fn check(path: &str, contents: impl AsRef<[u8]>) -> Result<()> {
    let committed = workspace_root().join(path);
    let is_current = fs::read(&committed).is_ok_and(|old| old == contents.as_ref());
    if !is_current && std::env::var_os("UPDATE_GENERATED").is_some() {
        return Ok(fs::write(&committed, contents)?);
    }
    ensure!(is_current, "{path} is out of date; run `UPDATE_GENERATED=1 cargo test -p xtask generated`");
    Ok(())
}

/// Collects the services, whose code is kept apart from the messages because those must not depend on tonic.
#[derive(Clone, Default)]
struct Services(Rc<RefCell<Vec<Service>>>);

impl ServiceGenerator for Services {
    fn generate(&mut self, service: Service, _messages: &mut String) {
        if service.name != "MonitorService" {
            self.0.borrow_mut().push(service);
        }
    }
}

fn grpc_code(service: Service, with_server: bool) -> String {
    let mut generator = tonic_prost_build::configure().build_server(with_server).service_generator();
    let mut code = String::new();
    generator.generate(service, &mut code);
    generator.finalize(&mut code);
    code
}

/// Returns one client with the calls of all administrative services. metad routes them without a generated server.
fn administrative_client(services: &[Service]) -> Result<String> {
    let cluster = services.iter().find(|service| service.name == "ClusterService");
    let mut merged = cluster.context("ClusterService is missing")?.clone();
    merged.methods = services.iter().flat_map(|service| service.methods.clone()).collect();
    let mut code = grpc_code(merged, false);
    for service in services {
        for method in &service.methods {
            let path = |service: &str| format!("\"/blockd.v1.{service}/{}\"", method.proto_name);
            code = code.replace(&path("ClusterService"), &path(&service.name));
        }
    }
    Ok(code)
}

/// Returns an invocation of the schema's macro that defines the marker of a call.
fn marker(method: &Method) -> String {
    format!("method!({}, {}, {});\n", method.proto_name, method.input_type, method.output_type)
}

/// Returns whether the Boolean option `name` of `options.proto` is set.
fn flag(options: &DynamicMessage, name: &str) -> bool {
    options.extensions().any(|(option, value)| option.name() == name && value.as_bool() == Some(true))
}

/// Returns the value of the textual option `name` of `options.proto`.
fn text(options: &DynamicMessage, name: &str) -> Option<String> {
    let (_, value) = options.extensions().find(|(option, _)| option.name() == name)?;
    value.as_str().map(String::from)
}

/// Replaces tonic's code for each unary call by a call of `grpc::unary`, which gives the reason.
fn share_unary_code(code: &str) -> Result<String> {
    let within =
        |text: &str, start, end| Some(text.split_once(start)?.1.split_once(end)?.0.trim().to_owned());
    let client = |block: &str| {
        let path = within(block, "\"/", "\"")?;
        Some(format!("crate::unary::call(&mut self.inner, \"/{path}\", request.into_request()).await"))
    };
    let server = |block: &str| {
        let method = within(block, "<T as ", "(")?;
        let lines = [
            "let inner = Arc::clone(&self.inner);",
            "let limits = (self.max_decoding_message_size, self.max_encoding_message_size);",
            &format!("let handler = |request| async move {{ <T as {method}(&inner, request).await }};"),
            "crate::unary::serve(req.map(tonic::body::Body::new), limits, handler)",
        ];
        Some(lines.join("\n                    "))
    };
    let code = replace_unary(code, "self.inner\n                .ready()", "\n        }\n", client)?;
    let code = replace_unary(&code, "#[allow(non_camel_case_types)]", "\n                }\n", server)?;
    Ok(code.replace("B: Body + ", "B: Body<Data = Bytes> + "))
}

/// Rewrites each block from `start` up to `end` that makes or serves a unary call.
fn replace_unary(
    code: &str,
    start: &str,
    end: &str,
    rewrite: impl Fn(&str) -> Option<String>,
) -> Result<String> {
    const CHANGED: &str = "the output of tonic's generator has changed";
    let (head, rest) = code.split_once(start).context(CHANGED)?;
    let mut output = head.to_owned();
    for part in rest.split(start) {
        let (block, tail) = part.split_at(part.find(end).context(CHANGED)?);
        let is_unary = block.contains(".unary(");
        output += &if is_unary { rewrite(block).context(CHANGED)? + tail } else { start.to_owned() + part };
    }
    Ok(output)
}

/// Returns an invocation of the schema's macro that gives an enum its words.
fn words(enumeration: EnumDescriptor) -> String {
    format!("words!({});\n", enumeration.name())
}

#[test]
fn the_generated_code_of_the_api_is_current() -> Result<()> {
    let mut compiler = parse(SCHEMA)?;
    let services = Services::default();
    let mut config = Config::new();
    // The simulator needs a fixed order of iteration.
    config.btree_map(["labels", "properties", "LabelSnapshotRequest.set", "Marks.backups"]);
    config.service_generator(Box::new(services.clone()));
    let pool = compiler.descriptor_pool();
    let mut messages = messages(&compiler, &mut config, "blockd.v1")?;
    messages
        .extend(pool.all_enums().filter(|enumeration| enumeration.package_name() == "blockd.v1").map(words));

    let (administrative, others): (Vec<_>, Vec<_>) = services.0.take().into_iter().partition(|service| {
        pool.services().any(|known| known.name() == service.name && flag(&known.options(), "administrative"))
    });
    let mut grpc = administrative_client(&administrative)?;
    grpc.extend(others.into_iter().map(|service| grpc_code(service, true)));
    let markers = administrative.iter().flat_map(|service| &service.methods).map(marker);

    check("crates/control/schema/generated/rpc.rs", String::from_iter(markers))?;
    check("crates/control/schema/generated/blockd.v1.rs", messages)?;
    check("crates/control/grpc/generated/blockd.v1.rs", share_unary_code(&grpc)?)?;
    let rows = stored_messages(&compiler, &mut Config::new(), "blockd.rows")?;
    check("crates/control/schema/generated/blockd.rows.rs", rows)?;
    compiler.include_source_info(false);
    check("crates/control/schema/generated/descriptors.bin", compiler.encode_file_descriptor_set())
}

#[test]
fn the_generated_code_of_the_cluster_is_current() -> Result<()> {
    let mut compiler = parse("crates/control/cluster/src")?;
    let mut config = Config::new();
    config.extern_path(".blockd.v1", "::schema::v1").extern_path(".blockd.rows", "::schema::rows");
    let code = stored_messages(&compiler, &mut config, "blockd.stored")?;
    check("crates/control/cluster/generated/blockd.stored.rs", code)?;
    compiler.include_source_info(false).include_imports(false);
    check("crates/control/cluster/generated/descriptors.bin", compiler.encode_file_descriptor_set())
}

#[test]
fn the_generated_code_of_the_csi_driver_is_current() -> Result<()> {
    let mut config = Config::new();
    config.service_generator(tonic_prost_build::configure().service_generator());
    check(
        "crates/addons/kubernetes/generated/csi.v1.rs",
        generate(&parse("crates/addons/kubernetes/proto")?, &mut config, "csi.v1")?,
    )
}
