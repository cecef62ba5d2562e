//! Stands in for the crate `protobuf-build` in the build script of `raft-proto` 0.7.
//!
//! The original crate requires `protoc` 3. It bundles no binary for Apple silicon and rejects newer versions, so Mechi
//! would not build there. This replacement parses with `protox`, and provides only the methods that the script calls.

use protobuf::Message;
use protobuf::descriptor::FileDescriptorSet;
use std::fs;
use std::path::Path;

const PROTO: &str = "eraftpb.proto";

/// Generates `$OUT_DIR/protos/`.
#[derive(Default)]
pub struct Builder {
    folder: String,
}

impl Builder {
    /// A builder without a folder.
    pub fn new() -> Self {
        Self::default()
    }

    /// Names the folder of `eraftpb.proto`.
    pub fn search_dir_for_protos(self, folder: &str) -> Self {
        Self { folder: folder.to_owned() }
    }

    /// Does nothing: `eraftpb.proto` imports only `rustproto.proto`, which this crate provides.
    pub fn includes(self, _: &[String]) -> Self {
        self
    }

    /// Does nothing: `protox` includes Google's standard `.proto` files.
    pub fn include_google_protos(self) -> Self {
        self
    }

    /// Writes the code.
    pub fn generate(self) {
        self.write().expect("generate raft's messages");
    }

    fn write(self) -> Result<(), Box<dyn std::error::Error>> {
        let mut compiler = protox::Compiler::new([self.folder.as_str(), env!("CARGO_MANIFEST_DIR")])?;
        let encoded = compiler.include_imports(true).open_file(PROTO)?.encode_file_descriptor_set();
        let files = FileDescriptorSet::parse_from_bytes(&encoded)?;

        let out = Path::new(&std::env::var("OUT_DIR")?).join("protos");
        fs::create_dir_all(&out)?;
        protobuf_codegen::gen_and_write(files.get_file(), &[PROTO.to_owned()], &out, &Default::default())?;

        // The generated code reads an unknown enum value as the default, which would silently change the type of a raft
        // message. Patch it to return an error instead.
        let lenient = regex::Regex::new(r"::protobuf::rt::read_proto3_enum_\w+\(wire_type, is, &mut (self\.\w+).*\?")?;
        let strict = "match wire_type { ::protobuf::wire_format::WireTypeVarint => $1 = is.read_enum()?, \
                      other => return Err(::protobuf::rt::unexpected_wire_type(other)) }";
        let code = fs::read_to_string(out.join("eraftpb.rs"))?;
        assert!(lenient.is_match(&code), "protobuf-codegen reads enums in another way");
        fs::write(out.join("eraftpb.rs"), &*lenient.replace_all(&code, strict))?;

        Ok(fs::write(out.join("mod.rs"), "pub mod eraftpb;\n")?)
    }
}
