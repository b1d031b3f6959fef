//! A package of gRPC services and messages, from the descriptors of its protocol files.

use std::path::Path;

use protox::prost_reflect::{DescriptorPool, FieldDescriptor, Kind};

use crate::released::listing::Listing;
use crate::released::source;

pub(crate) fn list(root: &Path, package: &str) -> Listing {
    let folder = root.join("proto");
    let files = source::files(&folder.join(package.replace('.', "/")), "proto");
    let compiled = protox::compile(files, [folder]).expect("valid protocol files");
    let pool = DescriptorPool::from_file_descriptor_set(compiled).expect("valid descriptors");
    let mut listing = Listing::default();
    for service in pool.services() {
        for method in service.methods() {
            let stream = |is_stream| if is_stream { "stream " } else { "" };
            let (sent, received) = (method.input(), method.output());
            let sent = format!("{}{}", stream(method.is_client_streaming()), sent.name());
            let received = format!("{}{}", stream(method.is_server_streaming()), received.name());
            listing.add(service.full_name(), format!("{}({sent}) {received}", method.name()));
        }
    }
    for message in pool.all_messages() {
        listing.add(message.full_name(), "message");
        message.fields().for_each(|field| listing.add(message.full_name(), show(&field)));
    }
    for values in pool.all_enums() {
        for value in values.values() {
            listing.add(values.full_name(), format!("{} = {}", value.name(), value.number()));
        }
    }
    listing.0.retain(|name, _| name.starts_with(package));
    listing
}

/// Everything of a field that the wire format, JSON or generated code depend on.
fn show(field: &FieldDescriptor) -> String {
    let kind = match field.kind() {
        Kind::Message(message) => message.name().to_owned(),
        Kind::Enum(values) => values.name().to_owned(),
        scalar => format!("{scalar:?}"),
    };
    let label = match field.containing_oneof() {
        _ if field.is_list() => "repeated ".to_owned(),
        Some(oneof) if oneof.is_synthetic() => "optional ".to_owned(),
        Some(oneof) => format!("oneof {} ", oneof.name()),
        None => String::new(),
    };
    let mut text = format!("{label}{kind} {} = {}", field.name(), field.number());
    if !field.json_name().eq_ignore_ascii_case(&field.name().replace('_', "")) {
        text += &format!(" as {}", field.json_name());
    }
    text
}
