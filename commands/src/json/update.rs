//! The JSON commands that modify one document. Each parses it, changes it, and stores it as a whole.

use gyre_protocol::Reply;
use serde_json::Value;

use super::document::{self, Document, Size, offload_if_large, parse, store};
use super::path::Path;
use super::read::to_resp;
use super::write;
use crate::args::{index_to_rank, is_keyword, parse_i64};
use crate::error::{CommandError, CommandResult, text_error};
use crate::key_view::KeyView;
use crate::operation::SetCondition;
use crate::spec::CommandSpec;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    write("json.set", -4, set).events('d', |log| log.updated("json.set"))
        .arguments("key path value [condition:<NX|XX>] [FPHA precision]")
        .summary("Write a document, or the values at a path; of two concurrent writers in a network partition, only the later document is kept"),
    write("json.merge", 4, merge).events('d', |log| log.updated("json.merge"))
        .arguments("key path value")
        .summary("Apply a JSON merge patch (RFC 7396) to the values at a path"),
    write("json.del", -2, delete).events('d', |log| log.updated("json.del")).flags("write")
        .arguments("key [path]")
        .summary("Delete the values at a path, or the document"),
    write("json.forget", -2, delete).events('d', |log| log.updated("json.del")).flags("write")
        .arguments("key [path]")
        .summary("Same as JSON.DEL"),
    write("json.clear", -2, clear).events('d', |log| log.updated("json.clear")).flags("write")
        .arguments("key [path]")
        .summary("Empty the arrays and objects at a path, and set the numbers to 0"),
    write("json.toggle", 3, toggle).events('d', |log| log.updated("json.toggle"))
        .arguments("key path")
        .summary("Negate the booleans at a path"),
    write("json.numincrby", 4, |key, args| calculate(key, args, i64::checked_add, |a, b| a + b)).events('d', |log| log.updated("json.numincrby"))
        .arguments("key path value:double")
        .summary("Add to the numbers at a path"),
    write("json.nummultby", 4, |key, args| calculate(key, args, i64::checked_mul, |a, b| a * b)).events('d', |log| log.updated("json.nummultby"))
        .arguments("key path value:double")
        .summary("Multiply the numbers at a path"),
    write("json.numpowby", 4, |key, args| calculate(key, args, |a, b| a.checked_pow(b.try_into().ok()?), f64::powf)).events('d', |log| log.updated("json.numpowby"))
        .arguments("key path value:double")
        .summary("Raise the numbers at a path to a power"),
    write("json.strappend", -3, append_string).events('d', |log| log.updated("json.strappend"))
        .arguments("key [path] value")
        .summary("Append to the strings at a path"),
    write("json.arrappend", -4, append_items).events('d', |log| log.updated("json.arrappend"))
        .arguments("key path value...")
        .summary("Append values to the arrays at a path"),
    write("json.arrinsert", -5, insert_items).events('d', |log| log.updated("json.arrinsert"))
        .arguments("key path index:integer value...")
        .summary("Insert values before an index in the arrays at a path"),
    write("json.arrpop", -2, pop).events('d', |log| log.updated("json.arrpop")).flags("write")
        .arguments("key [selection:(path [index:integer])]")
        .summary("Remove and return one item of each array at a path, by default the last"),
    write("json.arrtrim", 5, trim).events('d', |log| log.updated("json.arrtrim")).flags("write")
        .arguments("key path start:integer stop:integer")
        .summary("Keep only a range of items in the arrays at a path"),
];

pub(super) fn set(key: &mut KeyView, mut args: &[&[u8]]) -> CommandResult {
    let Some(&[path, text]) = args.split_off(..2) else { return Err(CommandError::SYNTAX) };
    let mut condition = SetCondition::Always;
    while let Some(option) = args.split_off_first() {
        match (&option.to_ascii_lowercase()[..], condition) {
            (b"nx", SetCondition::Always) => condition = SetCondition::Nx,
            (b"xx", SetCondition::Always) => condition = SetCondition::Xx,
            // Redis rounds arrays of numbers to this precision to save memory. Gyre keeps them as they are.
            (b"fpha", _)
                if args.split_off_first().is_some_and(|arg| {
                    ["bf16", "fp16", "fp32", "fp64"].iter().any(|name| is_keyword(arg, name))
                }) => {}
            _ => return Err(CommandError::SYNTAX),
        }
    }
    offload_if_large(key, &[text])?;
    let (path, value) = (Path::parse(path)?, parse(text)?);
    if !path.is_root() {
        return upsert(key, &path, text, condition, |target| target.clone_from(&value));
    }
    let unmet_condition = if key.is_absent() { SetCondition::Xx } else { SetCondition::Nx };
    if condition == unmet_condition { Ok(Reply::Null) } else { store(key, &value).map(|()| Reply::Ok) }
}

fn merge(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let &[path_text, text] = args else { return Err(CommandError::SYNTAX) };
    offload_if_large(key, args)?;
    match (Path::parse(path_text)?, parse(text)?) {
        _ if key.is_absent() => set(key, args),
        (path, Value::Null) if !path.is_root() => delete(key, &[path_text]).map(|_| Reply::Ok),
        (path, patch) => upsert(key, &path, text, SetCondition::Always, |target| merge_patch(target, &patch)),
    }
}

/// RFC 7396, section 2.
fn merge_patch(target: &mut Value, patch: &Value) {
    let Value::Object(changes) = patch else { return target.clone_from(patch) };
    let mut members =
        if let Value::Object(members) = target.take() { members } else { serde_json::Map::new() };
    members.retain(|name, _| changes.get(name) != Some(&Value::Null));
    for (name, change) in changes.iter().filter(|(_, change)| !change.is_null()) {
        merge_patch(members.entry(name).or_insert(Value::Null), change);
    }
    *target = members.into();
}

/// Calls `assign`, which adds at most `text`, for the values at `path`. If there are none, adds a member to their parents.
fn upsert(
    key: &mut KeyView,
    path: &Path<'_>,
    text: &[u8],
    condition: SetCondition,
    assign: impl Fn(&mut Value),
) -> CommandResult {
    let document = &mut match Document::load(key)? {
        Some(document) => document,
        None if condition == SetCondition::Xx => return Ok(Reply::Null),
        None => return Err(CommandError::text("ERR new objects must be created at the root")),
    };
    let is_written = match (path.update(document, Size::of(text), &assign)?.is_empty(), condition) {
        (false, SetCondition::Nx) | (true, SetCondition::Xx) => false,
        (false, _) => true,
        (true, _) => {
            let (parent, name) = path.split_last_name()?;
            let add = |parent: &mut Value| {
                parent.as_object_mut().map(|members| assign(members.entry(&name).or_insert(Value::Null)))
            };
            parent.update(document, Size::of_all(&[text, name.as_bytes()]), add)?.contains(&Some(()))
        }
    };
    if is_written { store(key, &document.root).map(|()| Reply::Ok) } else { Ok(Reply::Null) }
}

fn delete(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let path = Path::optional(args)?;
    if path.is_root() || key.is_absent() {
        return document::delete(key).map(Reply::flag);
    }
    offload_if_large(key, &[])?;
    let document = &mut Document::load_existing(key)?;
    let count = path.remove(document)?;
    if count > 0 {
        store(key, &document.root)?;
    }
    Ok(Reply::count(count))
}

/// Applies `change`, which adds at most `added`, to the values at `path`. It returns `None` for a value of another type.
fn modify<T>(
    key: &mut KeyView,
    path: &Path<'_>,
    added: &[&[u8]],
    change: impl Fn(&mut Value) -> Option<Result<T, CommandError>>,
) -> Result<Vec<Option<T>>, CommandError> {
    offload_if_large(key, added)?;
    let document = &mut Document::load_existing(key)?;
    let results: Vec<_> = path
        .update(document, Size::of_all(added), change)?
        .into_iter()
        .map(Option::transpose)
        .collect::<Result<_, _>>()?;
    if results.iter().any(Option::is_some) {
        store(key, &document.root)?;
    }
    Ok(results)
}

/// All results, or the last one for a legacy path.
fn reply(path: &Path<'_>, expected: &str, results: Vec<Option<Reply>>) -> CommandResult {
    if path.is_legacy {
        results
            .into_iter()
            .flatten()
            .next_back()
            .ok_or_else(|| text_error(format!("{} or not {expected}", path.not_found())))
    } else {
        Ok(Reply::Array(results.into_iter().map(|result| result.unwrap_or(Reply::Null)).collect()))
    }
}

fn clear(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let results = modify(key, &Path::optional(args)?, &[], |value| {
        let empty = match value {
            Value::Array(_) => Value::Array(Vec::new()),
            Value::Object(_) => serde_json::Map::new().into(),
            Value::Number(_) => 0.into(),
            _ => return None,
        };
        (std::mem::replace(value, empty) != *value).then_some(Ok(()))
    })?;
    Ok(Reply::count(results.into_iter().flatten().count()))
}

fn toggle(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let path = &Path::optional(args)?;
    reply(
        path,
        "a bool",
        modify(key, path, &[], |value| {
            let flag = !value.as_bool()?;
            *value = flag.into();
            Some(Ok(if path.is_legacy { Reply::text(flag.to_string()) } else { Reply::flag(flag) }))
        })?,
    )
}

fn calculate(
    key: &mut KeyView,
    args: &[&[u8]],
    integers: fn(i64, i64) -> Option<i64>,
    floats: fn(f64, f64) -> f64,
) -> CommandResult {
    let [path, operand] = args else { return Err(CommandError::SYNTAX) };
    let (path, operand) = (
        &Path::parse(path)?,
        Some(parse(operand)?).filter(Value::is_number).ok_or(CommandError::text("ERR bad input number"))?,
    );
    let results = modify(key, path, &[], |value| {
        let result = match value.as_i64().zip(operand.as_i64()) {
            Some((one, other)) => integers(one, other).map(Value::from).ok_or("ERR numeric overflow"),
            None => serde_json::Number::from_f64(floats(value.as_f64()?, operand.as_f64()?))
                .map(Value::from)
                .ok_or("ERR result is not a number"),
        };
        Some(result.inspect(|result| value.clone_from(result)).map_err(CommandError::text))
    })?;
    let numbers =
        Reply::Array(results.iter().map(|result| result.as_ref().map_or(Reply::Null, to_resp)).collect());
    let text = match path.is_legacy {
        true => reply(
            path,
            "a number",
            vec![results.iter().flatten().next_back().map(|last| Reply::text(last.to_string()))],
        )?,
        false => Reply::text(Value::from(results).to_string()),
    };
    Ok(Reply::ByProtocol(Box::new([text, numbers])))
}

fn append_string(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let [path @ .., text] = args else { return Err(CommandError::SYNTAX) };
    let (path, Value::String(suffix)) = (&Path::optional(path)?, parse(text)?) else {
        return Err(CommandError::text("WRONGTYPE wrong type of path value - expected string"));
    };
    reply(
        path,
        "a string",
        modify(key, path, &[text], |value| {
            let Value::String(string) = value else { return None };
            *string += &suffix;
            Some(Ok(Reply::count(string.len())))
        })?,
    )
}

fn modify_arrays(
    key: &mut KeyView,
    path: &[u8],
    added: &[&[u8]],
    change: impl Fn(&mut Vec<Value>) -> CommandResult,
) -> CommandResult {
    let path = &Path::parse(path)?;
    reply(path, "an array", modify(key, path, added, |value| value.as_array_mut().map(&change))?)
}

fn append_items(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let [path, texts @ ..] = args else { return Err(CommandError::SYNTAX) };
    insert_at(key, path, None, texts)
}

fn insert_items(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let [path, index, texts @ ..] = args else { return Err(CommandError::SYNTAX) };
    insert_at(key, path, Some(parse_i64(index)?), texts)
}

fn insert_at(key: &mut KeyView, path: &[u8], index: Option<i64>, texts: &[&[u8]]) -> CommandResult {
    Size::of_all(texts).check(1)?;
    let new_items: Vec<Value> = texts.iter().map(|text| parse(text)).collect::<Result<_, _>>()?;
    modify_arrays(key, path, texts, |items| {
        let rank = index
            .map_or(Some(items.len()), |index| index_to_rank(index, items.len()))
            .filter(|rank| *rank <= items.len());
        let rank = rank.ok_or(CommandError::text("ERR index out of bounds"))?;
        items.splice(rank..rank, new_items.iter().cloned());
        Ok(Reply::count(items.len()))
    })
}

fn pop(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let (path, index) = match *args {
        [] => (&b"."[..], -1),
        [path] => (path, -1),
        [path, index] => (path, parse_i64(index)?),
        _ => return Err(CommandError::SYNTAX),
    };
    modify_arrays(key, path, &[], |items| {
        let rank =
            items.len().checked_sub(1).map(|last| index_to_rank(index, items.len()).unwrap_or(0).min(last));
        Ok(rank.map_or(Reply::Null, |rank| Reply::text(items.remove(rank).to_string())))
    })
}

fn trim(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let [path, start, stop] = args else { return Err(CommandError::SYNTAX) };
    let indexes = [parse_i64(start)?, parse_i64(stop)?];
    modify_arrays(key, path, &[], |items| {
        let [start, stop] = indexes.map(|index| index_to_rank(index, items.len()).unwrap_or(0));
        items.truncate(stop.saturating_add(1));
        items.drain(..start.min(items.len()));
        Ok(Reply::count(items.len()))
    })
}
