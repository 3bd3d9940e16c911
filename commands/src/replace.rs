//! `gyre.replace`: an internal command that overwrites a key with a new collection, on behalf of `RENAME`,
//! `COPY`, `SORT … STORE` and similar commands. Clients cannot call it directly.

use gyre_protocol::Reply;
use gyre_storage::{CHUNK_BYTES, Element, ElementId, ElementKind, Record, UnixMillis, Version};

use crate::args::{is_keyword, parse_i64};
use crate::collection::CollectionCommand;
use crate::environment::read_pages;
use crate::error::{CommandError, CommandResult};
use crate::footprint::{Footprint, abort_with_limit_error};
use crate::key_view::{End, KeyView};
use crate::keyspace::DynKeyspace;
use crate::multi_key::NewCollection;
use crate::operation::{BulkWrite, Rmw, limits};

use crate::value::write_in_db;

pub(crate) const REPLACE: CollectionCommand =
    CollectionCommand::internal("gyre.replace", overwrite).adding_data();

/// The overhead that [`replace`] counts against the memory budget for each element that it writes, in
/// addition to the bytes of the element's name and value.
const ELEMENT_OVERHEAD_BYTES: usize = 128;

/// A collection with at most this many elements is written in one row, however long the elements are.
const FEW_ELEMENTS: usize = 4;

/// Builds the arguments for a `gyre.replace` command that stores `collection` at a key and sets the key's
/// expiry to `expiry`. If `only_if_absent` is true, the command leaves an existing key unchanged.
pub fn replace_args(
    only_if_absent: bool,
    expiry: Option<UnixMillis>,
    collection: NewCollection,
) -> Vec<Vec<u8>> {
    let condition = if only_if_absent { "nx" } else { "" };
    let expiry = expiry.map_or(String::new(), |expires_at| expires_at.0.to_string());
    let leading_args = [condition.into(), expiry.into_bytes(), vec![collection.kind as u8]];
    let elements = collection.elements.flat_map(|element| {
        let mut id = Vec::new();
        element.id.put(&mut id);
        [id, element.content().to_vec()]
    });
    leading_args.into_iter().chain(elements).collect()
}

/// `gyre.replace key condition expiry kind [id content …]`, as built by [`replace_args`]. `condition` is `nx`
/// or empty, `expiry` is a Unix time in milliseconds or empty, and `kind` is the one-byte code of an
/// [`ElementKind`].
///
/// If `condition` is `nx` and the key exists, the reply is nil. Otherwise, if the key holds a string, the
/// command fails with `WRONGTYPE`, and the caller must delete the key and retry. In all other cases the reply
/// is OK.
fn overwrite(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let [condition, expiry, kind, elements @ ..] = args else { return Err(CommandError::SYNTAX) };
    let kind = kind.first().and_then(|code| ElementKind::from_code(*code)).ok_or(CommandError::SYNTAX)?;
    if is_keyword(condition, "nx") && !key.is_absent() {
        return Ok(Reply::Null);
    }
    if key.is_string() {
        return Err(CommandError::WRONG_TYPE);
    }
    key.remove_scanned(
        ElementKind::TYPES.map(|kind| key.elements().scan_collection(kind)).into_iter().flatten(),
    )?;
    for [id, content] in elements.as_chunks().0 {
        match ElementId::decode_all(id).next() {
            Some(id) if kind == ElementKind::List => Element::from_row(id, Version::ZERO, content)
                .into_iter()
                .for_each(|element| key.push(End::Right, element.value())),
            Some(id)
                if id.kind == kind || (kind, id.kind) == (ElementKind::Stream, ElementKind::StreamEntry) =>
            {
                key.put_content(id, content);
            }
            _ => {}
        }
    }
    let expires_at =
        if expiry.is_empty() { None } else { Some(UnixMillis(parse_i64(expiry)?.unsigned_abs())) };
    key.expire(expires_at);
    Ok(Reply::Ok)
}

/// Whether a string of `len` bytes that is computed from `sources` must be written to `key` by
/// [`BulkWrite::replace_with_string`], because it is too long to assemble. Sources without chunks are already in memory.
pub(crate) fn needs_bulk_write(cx: &dyn DynKeyspace, key: &[u8], len: usize, sources: &[Record]) -> bool {
    len > cx.spill_space().buffer_bytes()
        && sources.iter().filter_map(Record::elements).any(|elements| elements.len(ElementKind::Chunk) > 0)
        && limits::check_collection(key, len.div_ceil(CHUNK_BYTES)).is_ok()
}

/// Applies `write` to the key `to`, and returns `true`, unless `only_if_absent` is set and the key exists.
pub(crate) async fn write_bulk_if(
    cx: &dyn DynKeyspace,
    to: (u8, &[u8]),
    only_if_absent: bool,
    write: BulkWrite,
) -> Result<bool, CommandError> {
    if only_if_absent && cx.read_metadata(to.0, to.1).await?.is_live(cx.now()) {
        return Ok(false);
    }
    cx.write_bulk(to.0, to.1, write).await.map(|()| true)
}

/// Replaces the value of a key with `collection`. `to` consists of the database number and the key. If
/// `only_if_absent` is true and the key exists, leaves the key unchanged and returns `false`.
///
/// Replacing a string takes two writes, so it requires a transaction. Without one, the call fails with
/// `WRONGTYPE` and has no effect. A large collection also requires a transaction: see [`CommandError::NeedsOffload`].
pub(crate) async fn replace(
    cx: &dyn DynKeyspace,
    to: (u8, &[u8]),
    only_if_absent: bool,
    expiry: Option<UnixMillis>,
    collection: NewCollection,
) -> Result<bool, CommandError> {
    if collection.elements.len() == 0 {
        cx.rmw(to.0, to.1, &Rmw::Delete).await?;
        return Ok(true);
    }
    // Check the collection's size limits first. The primary checks them too, but if the key holds a string,
    // that string would already have been deleted (see below) when the primary rejects the collection.
    limits::check_collection(to.1, collection.elements.len())
        .map_err(|error| abort_with_limit_error(cx, error.into()))?;
    let (len, inline_collection) = (collection.elements.len(), collection.clone());
    let bytes_max = if len <= FEW_ELEMENTS { usize::MAX } else { cx.spill_space().inline_bytes_max() };
    let inline_args = read_pages(cx, &[], move |_| {
        let mut sizes = inline_collection.elements.clone().map(|element| element.memory_bytes());
        let spare_bytes = sizes.try_fold(bytes_max, usize::checked_sub);
        Ok(spare_bytes.map(|_| replace_args(only_if_absent, expiry, inline_collection.clone())))
    });
    let Some(args) = inline_args.await? else {
        return write_bulk_if(cx, to, only_if_absent, BulkWrite::replace(collection.elements, expiry)).await;
    };
    drop(collection);
    let footprint = Footprint::default();
    footprint.add_value(cx, args.iter().map(Vec::len).sum())?;
    footprint.add_values(cx, len * ELEMENT_OVERHEAD_BYTES)?;
    let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
    if cx.is_in_transaction() && !only_if_absent {
        // Delete the old value first, which takes one tombstone whatever its type and size. `REPLACE` alone
        // would reject a string, and would write a tombstone for each element of a collection.
        cx.rmw(to.0, to.1, &Rmw::Delete).await?;
    }
    let result = write_in_db(cx, to.0, to.1, REPLACE.name.as_bytes(), &args).await?;
    Ok(result == Reply::Ok)
}
