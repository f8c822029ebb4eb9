//! The commands that the server treats specially, as the command table marks them.

/// What a command is to the server. Names cannot tell: a subcommand may have that of another command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandRole {
    /// Its flags say all.
    Ordinary,
    /// `MULTI`.
    Multi,
    /// `SELECT`.
    Select,
    /// `HELLO`.
    Hello,
    /// Sets the connection's consistency levels when it is planned.
    SetLevels,
    /// `CLIENT CACHING`.
    ClientCaching,
    /// `PUBLISH` and `SPUBLISH`.
    Publish,
    /// `SUBSCRIBE` and its variants.
    Subscribe,
    /// `UNSUBSCRIBE` and its variants.
    Unsubscribe,
    /// `EVALSHA` and `EVALSHA_RO`.
    EvalSha,
    /// `FCALL` and `FCALL_RO`.
    FunctionCall,
    /// `SCRIPT LOAD`.
    ScriptLoad,
    /// `SCRIPT FLUSH`.
    ScriptFlush,
    /// `SCRIPT EXISTS`.
    ScriptExists,
    /// `SET`, which is a plain write unless it has options other than an expiry.
    Set,
    /// `DEL`, `UNLINK` and `DELEX`, which delete their key whatever its value if they have no other argument.
    Delete,
    /// `VSET` and `VDEL`, which replace the versions that a token covers.
    VersionedWrite,
    /// `RESTORE`, which decodes its third argument.
    Restore,
    /// `FLUSHDB`.
    FlushDb,
    /// `SWAPDB`.
    SwapDb,
    /// `TIME`, which a transaction reads where it runs.
    Time,
    /// `WAIT` and `WAITAOF`.
    Wait,
    /// `SYNC`, whose reply may be an RDB file.
    Sync,
}
