//! DynamoDB JSON, in which each value is an object with its type, such as `{"N":"1.50"}`.

use super::tree::Json;

/// The attributes of a line of an export to S3, or of an item of a scan.
pub(super) fn item(mut line: Json) -> Result<Json, String> {
    if line.get("Metadata").is_some_and(|it| it.get("WriteTimestampMicros").is_some()) {
        return Err("this is an incremental export; load a full export".to_owned());
    }
    if line.get("dataFileS3Key").or(line.get("exportArn")).is_some() {
        return Err("this is the manifest of an export; load the files in `data`".to_owned());
    }
    let wrapped = if line.members().len() == 1 { line.remove("Item") } else { None };
    attributes(wrapped.unwrap_or(line))
}

fn attributes(item: Json) -> Result<Json, String> {
    let Json::Object(members) = item else { return Err("expected an object".to_owned()) };
    let members = members.into_iter().map(|(name, typed)| match plain(typed) {
        Ok(value) => Ok((name, value)),
        Err(problem) => Err(format!("`{name}`: {problem}")),
    });
    members.collect::<Result<_, _>>().map(Json::Object)
}

fn plain(typed: Json) -> Result<Json, String> {
    match typed {
        Json::Object(mut members) if members.len() == 1 => {
            let (kind, value) = members.remove(0);
            of_kind(&kind, value)
        }
        _ => Err(r#"expected a value with its type, such as {"S":"text"}; for plain JSON, leave out --format"#.to_owned()),
    }
}

fn of_kind(kind: &str, value: Json) -> Result<Json, String> {
    match (kind, value) {
        ("S", text @ Json::Text(_)) => Ok(text),
        ("N", Json::Text(text)) => Json::number(&text).ok_or(format!("`{text}` is not a number")),
        ("B", Json::Text(text)) => Ok(Json::Binary(text)),
        ("BOOL", flag) if flag.is("true") || flag.is("false") => Ok(flag),
        ("NULL", Json::Literal(_)) => Ok(Json::Literal("null".to_owned())),
        ("M", map) => attributes(map),
        ("L", Json::Array(items)) => {
            items.into_iter().map(plain).collect::<Result<_, _>>().map(Json::Array)
        }
        ("SS" | "NS" | "BS", Json::Array(items)) => {
            let items = items.into_iter().map(|item| of_kind(&kind[..1], item));
            items.collect::<Result<_, _>>().map(Json::Array)
        }
        _ => Err(format!("this is not a value of DynamoDB's type `{kind}`")),
    }
}
