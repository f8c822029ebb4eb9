"""Function libraries and commands whose replies must be those of Redis.

Redis lists libraries and functions in the order of a hash table, so only single ones are listed or dumped here.
"""

from harness.report import expect
from harness.resp import Connection

REGISTER = "redis.register_function"
ONE = "function() return 1 end"

HEADERS = [
    "", "return 1", "#!lua", "#!lua\n", "#!lua name=a", "#!LUA name=a\nreturn", "#!js name=a\n", "#! name=a\n", "#!js\n", "#!js name=a-\n",
    "#!lua name=a name=b\n", "#!lua foo=a\n", "#!lua NAME=a-b\n", "#!lua name=\n", '#!lua name="a\n', '#!lua name="a"\n', '#!lua name="a"b\n',
    "#!lua 'name=a'\r\n", " #!lua name=a\n",
]
BODIES = [
    "return +", "error('x')", "return foo", "foo=1", "redis.call('ping')", "redis.x=1", "redis=1", "return math.random()", "return KEYS", "return _G",
    "redis.setresp(3)", "redis.sha1hex('')", "redis.log(1)", "redis.log(redis.LOG_DEBUG,redis.REDIS_VERSION,redis.REDIS_VERSION_NUM)",
    "local t=nil\nreturn t.x", "while true do end", f"{REGISTER}(('a'):rep(3),{ONE})", f"{REGISTER}('a',{ONE}) {REGISTER}('a',{ONE})",
    *(f"{REGISTER}({arguments})" for arguments in (
        "", "1", "'a'", "'a',1", f"{{}},{ONE}", f"1,{ONE}", f"'a',{ONE},1", f"'a-',{ONE}", f"'',{ONE}", f"'a\\0b',{ONE}",
    )),
    *(f"{REGISTER}{{{fields}}}" for fields in (
        "", "1", "x=1", "[true]=1", "function_name='a'", f"callback={ONE}", "function_name={}", "callback=1", "description={}", "flags=1",
        "flags={'x'}", "flags={{}}", f"FUNCTION_NAME='a',Callback={ONE},flags={{'NO-WRITES',x=1}},description=5",
        f"function_name='a',callback={ONE},flags={{'allow-cross-slot-keys','no-cluster','allow-stale','allow-oom','no-writes'}}",
    )),
]
LIBRARY = f"""#!lua name=lib
local early = redis
{REGISTER}('Fails', function() error('x') end)
{REGISTER}('lists', function(keys, args, more) return {{keys, args, type(more)}} end)
{REGISTER}('command', function(_, args) return redis.call(unpack(args)) end)
{REGISTER}('keys', function() return KEYS end)
{REGISTER}('assigns', function() x = 1 end)
{REGISTER}('early', function() return early.call('ping') end)
{REGISTER}('late', function() early.register_function('x', {ONE}) end)
{REGISTER}('later', function() {REGISTER}('x', {ONE}) end)
{REGISTER}('json', function(_, args) return cjson.encode(args) .. string.rep('x', math.max(1, 2)) end)
{REGISTER}('resp3', function() redis.setresp(3) return true end)
{REGISTER}{{function_name='reads', flags={{'no-writes'}}, callback=function(_, args) return redis.call(unpack(args)) end}}
"""
LINES = [
    "FCALL", "FCALL fails", "FCALL fails 0", "FCALL FAILS 0", "FCALL none x", "FCALL lists x", "FCALL lists -1", "FCALL lists 1", "FCALL lists 0",
    "FCALL lists 2 a b c", "FCALL keys 0", "FCALL assigns 0", "FCALL early 0", "FCALL late 0", "FCALL later 0", "FCALL json 0 a", "FCALL resp3 0",
    "FCALL command 0 nosuch", "FCALL command 1 a set a 1", "FCALL command 0 incr a", "FCALL command 0 function list", "FCALL command 0 function flush",
    "FCALL command 0 fcall reads 0", "FCALL reads 0 set a 1", "FCALL reads 0 publish a 1", "FCALL_RO reads 1 a get a", "FCALL_RO command 0 ping",
    "FCALL_RO command 5", "MULTI", "FCALL command 0 incr b", "FCALL fails 0", "FCALL none 0", "FUNCTION STATS", "GET b", "EXEC",
    "SCRIPT FLUSH", "FLUSHALL", "FCALL lists 0", "EVAL return(KEYS[1]) 1 a", "FCALL keys 0", "COMMAND GETKEYS FCALL f 2 a b c",
    "FUNCTION", "FUNCTION NOSUCH", "FUNCTION LOAD", "FUNCTION LOAD x y", "FUNCTION LOAD REPLACE", "FUNCTION LOAD replace REPLACE x",
    "FUNCTION DELETE", "FUNCTION DELETE none", "FUNCTION DELETE Lib", "FUNCTION LIST x", "FUNCTION LIST LIBRARYNAME", "FUNCTION LIST WITHCODE WITHCODE",
    "FUNCTION LIST LIBRARYNAME a LIBRARYNAME b", "FUNCTION LIST LIBRARYNAME none", "FUNCTION FLUSH a", "FUNCTION FLUSH a b", "FUNCTION KILL",
    "FUNCTION RESTORE x", "FUNCTION RESTORE x y", "FUNCTION RESTORE x y z", "FUNCTION RESTORE 12345678901234", "FUNCTION STATS",
    "FUNCTION DELETE lib", "FCALL lists 0", "FUNCTION LIST withcode libraryname L?B", "FUNCTION FLUSH ASYNC", "FUNCTION LIST", "FUNCTION DUMP",
]


def library(name: str, function: str, padding: int = 0) -> str:
    """A library whose one function returns the library's name."""
    return f"#!lua name={name}\n{REGISTER}('{function}', function() return '{name}' end)" + " --" * padding


# By the name of the case. Each leaves no library behind.
COMMANDS = {
    "loading": [
        ("FUNCTION", "FLUSH"), *(("FUNCTION", "LOAD", header) for header in HEADERS),
        *(step for body in BODIES for step in (("FUNCTION", "LOAD", "REPLACE", f"#!lua name=a\n{body}"), ("FUNCTION", "LIST"))), ("FUNCTION", "FLUSH"),
    ],
    "calls": [
        ("FUNCTION", "FLUSH"),
        *(("FUNCTION", "LOAD", code) for code in (LIBRARY, LIBRARY, "#!lua name=lib\n+", library("LIB", "other"), library("third", "FAILS"))),
        *(tuple(line.split()) for line in LINES),
    ],
}


def exchange_dumps(ports: tuple[int, int]) -> None:
    """Each server restores the other's payload, which Redis compresses, with every policy."""
    servers = [Connection(port) for port in ports]
    dumps = []
    for server in servers:
        server.call("FUNCTION", "FLUSH")
        for name in ("one", "two"):
            server.call("FUNCTION", "LOAD", library(name, name, padding=7000))
        dumps.append(server.call("FUNCTION", "DUMP")[1])
    server.call("SET", "key", "value")
    of_key = server.call("DUMP", "key")[1]
    replies = []
    for server, dump in zip(servers, reversed(dumps), strict=True):
        restore, show = ("FUNCTION", "RESTORE", dump), [("FUNCTION", "STATS"), ("FCALL", "one", "0"), ("FCALL", "two", "0")]
        replies.append([server.call(*step) for step in (
            ("FUNCTION", "DELETE", "one"), restore, *show, (*restore, "replace"), *show,
            ("FUNCTION", "DELETE", "one"), ("FUNCTION", "LOAD", library("rival", "one")), (*restore, "REPLACE"), *show,
            (*restore, "FLUSH"), *show, ("FUNCTION", "RESTORE", of_key, "FLUSH"), ("FUNCTION", "RESTORE", dump[1:], "FLUSH"), *show,
            ("FUNCTION", "FLUSH"), (*restore, "APPEND"), ("FUNCTION", "LIST", "WITHCODE", "LIBRARYNAME", "two"), ("FUNCTION", "FLUSH"),
        )])
        server.close()
    for expected, found in zip(*replies, strict=True):
        expect(found, expected)
