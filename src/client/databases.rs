//! The internal databases, which no client can select.

/// The internal database that stores the function libraries.
pub const FUNCTIONS_DB: u8 = 254;
/// The internal database that stores the scripts from SCRIPT LOAD. The key of a script is its SHA-1.
pub const SCRIPTS_DB: u8 = 255;

/// Whether `db` is a database for clients, rather than an internal one.
pub fn is_client_db(db: u8) -> bool {
    db < FUNCTIONS_DB
}
