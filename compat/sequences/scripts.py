"""Scripts whose replies must be those of Redis: what Lua finds there, and how values and errors travel.

What random commands call from scripts is made in `commands`.
"""

# Redis itself ends at `error({})`, so no error here is a table without `err`.
REPLIES = [
    "return 3.99", "return -3.99", "return 1e300", "return 0/0", "return 1e18", "return {1,2,nil,4}", "return {1,{2,'a',true,false},'x'}",
    "return function() end", "return cjson.null", "return", "return 1,2", "return {ok='fine'}", "return {ok='a\\r\\nb'}", "return {err='boom bang'}",
    "return {err='boom'}", "return {err='-boom x'}", "return {double=0.1}", "return {map={a=1}}", "return {set={a=true}}", "return {big_number='12'}",
    "return {verbatim_string={format='txt',string='x'}}", "return {1,{err='in an array'},{ok='too'}}",
    "return redis.error_reply('boom bang')", "return redis.error_reply('-boom bang')", "return redis.error_reply('boom')", "return redis.error_reply()",
    "return redis.status_reply(1)", "return redis.status_reply('fine')", "return redis.sha1hex('abc')", "return redis.sha1hex(5)",
    "return redis.sha1hex('a','b')", "return redis.replicate_commands()", "return tostring(redis.breakpoint())", "return redis.set_repl(1)",
    "return redis.set_repl(10)", "return redis.log(1)", "return redis.log('a','b')", "return redis.log(9,'b')", "return redis.log(0,'b')",
    "return redis.setresp(4)",
    "return math.floor(redis.REDIS_VERSION_NUM / 65536)",
    "redis.setresp(3); return true", "redis.setresp(3); return false", "redis.setresp(3); return tostring(redis.call('get','none'))",
    "redis.setresp(3); return redis.call('hello')",
]
ERRORS = [
    "return foo", "foo=1", "string.rep=nil", "rawset(_G,'a',1)", "KEYS=1", "setmetatable(_G,{})", "return +", "error('boom')", "error(12)",
    "error({err='MY thing'})",
    "error({err='x y',source='s',line='3'})", "\n\nerror('third')", "local t=nil\nreturn t.x", "return 1 < 'x'", "return #nil", "return ('x')()",
    "return pairs(nil)",
    "local function f() return f()+1 end return f()",
    "return redis.call('nosuch')", "return redis.pcall('nosuch')", "return redis.call('get')", "return redis.call()", "return redis.call({})",
    "return redis.call('auth','a')", "return redis.call('eval','return 1','0')", "return redis.call('incr','a','b','c')", "return redis.call('multi')",
    "redis.call('set','s','x'); return redis.call('incr','s')", "redis.call('set','s','x'); return redis.pcall('incr','s')",
    "local ok,e=pcall(redis.call,'nosuch') return {tostring(ok),type(e),e}", "local a,b=pcall(error,{err='E x'}) return {type(b),b}",
    "local a,b=pcall(error,{er='E x'}) return {type(b),b}",
    "local a,b=xpcall(function() redis.call('nosuch') end, function(e) return type(e)..e.err end) return {type(b),b}",
    "return {pcall(function() error('x') end)}", "return {tostring(loadstring('\\27Lua')),select(2,loadstring('\\27Lua'))}",
    "return {1,select(2,loadstring('x x'))}", "return type(loadstring(string.dump(function() return 1 end)))", "return loadstring('return 7')()",
    "local n=0 return load(function() n=n+1 return ({'return ','8'})[n] end)()",
    "local c=coroutine.wrap(function(a) local b=coroutine.yield(a+1) return b*2 end) return {c(1),c(10)}",
]
NUMBERS = [
    f"redis.call('set','k',{number}) return redis.call('get','k')"
    for number in ("0.1", "1e20", "1e17", "12345678901", "-0.0", "1/3", "2^53", "-5", "3.0")
] + ["math.randomseed(7) return {math.random(100),math.random(100),math.random(5,10)}", "math.randomseed(-7) return {math.random(100),math.random(100)}"]
STRINGS = [
    f"local r={{{call}}} for i=1,#r do if type(r[i])~='string' then r[i]=tostring(r[i]) end end return r"
    for call in (
        "('abc'):find('b')", "('abc'):find('')", "('abc'):find('',10)", "('a.c'):find('.',1,true)", "('abc'):find('(b)(c)')", "('abc'):match('()b()')",
        "('k=v'):match('(%w+)=(%w+)')", "('abc'):gsub('%w','%0%0')", "('abc'):gsub('%w','%1')", "('abc'):gsub('%w','%2')", "('abc'):gsub('','-')",
        "('hello world'):gsub('o','0',1)", "('abc'):gsub('%w',{a='1',b=true})", "('abc'):gsub('%w',{a='1',b=false})",
        "('abc'):gsub('%w',function(c) return nil end)", "('abc'):gsub('%w',function(c) return {} end)", "('abc'):gsub('%w',5)",
        "('abc'):gsub('%w',function(c) error('in it') end)", "('abc'):find('[a')", "('abc'):find('%')", "('abc'):find('(a')", "('abc'):find('a)')",
        "('abc'):find('%1')", "('abc'):find('%b')", "('a(b)c'):match('%b()')", "('THE (quick) fox'):find('%f[%a]%a+%f[%A]',5)", "('x'):rep(3)", "('x'):rep(-1)",
        "('abc'):match('^b')", "('abc'):match('^(a)')", "('a\\0b'):find('%z')", "('a-b'):match('[a%-]+')", "('a]b'):match('[]]')", "('abc'):match('[^a]+')",
        "('abc'):find('b',-1)", "('aXb'):gsub('%u','%%')", "('abc'):match('.-c')", "('abc'):match('a?b?c?d?')", "('f(a,b)'):match('%((.-)%)')",
        "('abc'):gsub('b','%')", "('2024-01-02'):match('(%d+)-(%d+)-(%d+)')", "('abc'):gsub('(b)','[%1]')", "('abcabc'):match('(abc)%1')",
        "('abc'):match('%g')", "('  x '):match('^%s*(.-)%s*$')", "('a,b,,c'):gsub(',',';')", "('x'):byte(1,-1)", "('%d'):format(3)",
    )
] + [
    "local r={} for k,v in string.gmatch('a=1,b=2','(%w+)=(%w+)') do r[#r+1]=k..v end return r",
    "local r={} for k in string.gmatch('abc','') do r[#r+1]=k end return #r",
    "local r={} for k in string.gmatch('abc','^a') do r[#r+1]=k end return #r",
    "local t={3,1,2} table.sort(t) return t", "local t={3,'a',2} table.sort(t) return t", "local t={3,1,2} table.sort(t,function(a,b) return a>b end) return t",
    "local t={} table.insert(t,'b') table.insert(t,1,'a') table.insert(t,'c') table.remove(t,2) return t", "return table.concat({1,2,3},'-')",
    "local t,r={},{} for i=1,256 do t[('k'):rep(i)]=i end for _,i in pairs(t) do r[#r+1]=i end return r",
    "return {unpack({1,2,3},2147483647,2147483647)}", "return struct.pack(('B'):rep(100),('x'):rep(100):byte(1,-1))",
    "return redis.log(0,('x'):rep(100):byte(1,-1))", "return {string.find('abc','c',2,true,('x'):rep(100):byte(1,-1))}",
]
JSON = [f"return cjson.encode({value})" for value in (
    "{1,2,3,'a/b\\\\\"\\n\\0\\127\\200',true,false,1.5,1e20,cjson.null}", "{a=1}", "{}", "{[1]=1,[20]=2}", "{[1]=1,[5]=2}", "{[1.5]=1}",
    "{[true]=1}", "0/0", "tostring",
    "", "1,2", "{a={b={1,2,{c='x'}}},d='e'}", "{x=1,y=2,z=3,a=4,b=5,[1]=7}", "1/3", "-0.0", "123456789012345678", "{[1]=1,[2]=2,n=3}", "'\\31'",
)] + [f"return {{tostring(cjson.decode('{text}'))}}" for text in (
    "", '{"a"', "{a", "[1,2", "[1 2]", "[1] 2", '"abc', '"a\\\\x"', '"a\\\\u12"', '"a\\\\ud800x"', '"\\\\u00e9\\\\ud83d\\\\ude00"', "nul", "0x10",
    "nan", "-inf", "Infinity", "1e2",
    "01", "+1", "-", "1.e3", ".5", "a\\0b", "\\0b", "[1,]", '{"a":1,}', '{"a" 1}', "true", "null", "-1.5E-2",
)] + [
    "return cjson.decode('[1,2.5,\"x\",true,null,[],{}]')", "local t={} t[1]=t return cjson.encode(t)", "return cjson.decode(('['):rep(1001))",
    "return #cjson.decode(('['):rep(1000)..(']'):rep(1000))", "return cjson.encode_max_depth(0)", "return cjson.decode({})",
    "local a,b,c=cjson.encode_sparse_array() return {tostring(a),b,c}", "return cjson.decode('{\"a\":{\"b\":[7]}}').a.b[1]",
]
HEX = "local function h(s) return (s:gsub('.',function(c) return string.format('%02x',c:byte()) end)) end return "
MESSAGES = [f"{HEX}h(cmsgpack.pack({value}))" for value in (
    "nil", "true", "false", "1", "-1", "-32", "-33", "127", "128", "255", "256", "65535", "65536", "4294967295", "4294967296", "-128", "-129",
    "-32769", "-2147483649",
    "1e15", "1e300", "0.5", "0.1", "1/0", "'abc'", "('x'):rep(32)", "('x'):rep(300)", "{}", "{1,2}", "{a=1}", "{[1]=1,[3]=2}", "{[0]=1}",
    "{[1.5]=1}", "tostring",
    "1,2,'x'", "", "-0.0", "1e19", "{1,nil,3}",
)] + [
    "return {cmsgpack.unpack('\\1\\2\\163abc\\195\\192\\1')}", "return {cmsgpack.unpack_one('\\1\\2\\163abc')}",
    "return {cmsgpack.unpack_one('\\1\\2\\163abc',2)}",
    "return {cmsgpack.unpack_one('\\1\\2\\163abc',7)}", "return {cmsgpack.unpack_limit('\\1\\2\\163abc',2)}",
    "return {cmsgpack.unpack_limit('\\1\\2\\163abc',2,1)}",
    "return cmsgpack.unpack('\\193')", "return cmsgpack.unpack('\\163ab')", "return cmsgpack.unpack('')", "return cmsgpack.unpack()",
]
STRUCTURES = [f"{HEX}h(struct.pack({arguments}))" for arguments in (
    "'>I',1", "'<I',1", "'i',-2", "'>h',258", "'b',255", "'B',-1", "'l',1", "'L',1", "'T',1", "'f',0.5", "'d',0.5", "'>d',0.5", "'s','abc'",
    "'c0','abc'", "'c2','abc'",
    "'c4','abc'", "'Bc0',3,'abc'", "'xB',1", "'!4Bi',1,2", "'!Bd',1,2", "'i3',5", "'>I5',5", "'I16',1", "'I33',1", "'q',1", "'  b',1", "'!3b',1", "'>I2',65537",
)] + [f"return {{struct.unpack({arguments})}}" for arguments in (
    "'>I','\\0\\0\\1\\0'", "'<hbB','\\1\\2\\255\\255'", "'Bc0','\\3abcd'", "'s','ab\\0cd'", "'s','abcd'", "'c0','abcd'", "'i','ab'", "'b','ab',2", "'b','ab',3",
    "'b','ab',0", "'b','ab',-1", "'xb','ab'",
)] + ["return {struct.size('ibd'),struct.size('!ibd'),struct.size('!8ibd'),struct.size('!4bi')}", "return struct.size('s')", "return struct.size('c0')"]
BITS = [f"return bit.{call}" for call in (
    "tobit(2^32)", "tobit(2^31)", "tobit(-1.5)", "tobit(2.5)", "tobit('0x10')", "tohex(255)", "tohex(255,4)", "tohex(255,-4)", "tohex(-1,0)",
    "tohex(-1,20)", "bnot(0)",
    "band(12,10,8)", "bor(1,2,4)", "bxor(1,3)", "lshift(1,31)", "lshift(1,33)", "rshift(-1,28)", "arshift(-16,2)", "rol(0x12345678,8)", "ror(0x12345678,8)",
    "bswap(0x12345678)", "band()", "band({})", "lshift(1)", "tobit(1e20)",
)]
FIRST_LINES = [
    "#!lua flags=no-writes\nreturn redis.call('set','a','b')", "#!lua flags=bad\nreturn 1", "#!lua name=x\nreturn 1", "#!luaa\nreturn 1", "#!lua\n  error('x')",
    "#!lua", "#!lua\nreturn redis.call('set','a','b')",
]

SCRIPTS = {
    "replies": REPLIES, "errors": ERRORS, "numbers": NUMBERS, "strings": STRINGS, "json": JSON, "messages": MESSAGES, "structures": STRUCTURES, "bits": BITS,
    "first lines": FIRST_LINES,
}

DIGEST = b"e0e1f9fabfc9d4800c877a703b823ac0578ff8db"  # of `return 1`

# Commands about scripts, and scripts with arguments that do not fit.
CALLS = [
    (b"EVAL",), (b"EVAL", b"return 1"), (b"EVAL", b"return 1", b"-1"), (b"EVAL", b"return 1", b"3", b"a"), (b"EVAL", b"return 1", b"x"),
    (b"EVAL", b"return KEYS", b"2", b"a", b"b", b"c"), (b"EVAL", b"return ARGV", b"2", b"a", b"b", b"c", b""), (b"EVALSHA", b"2f", b"0"),
    (b"EVALSHA", b"f" * 40, b"0"),
    (b"EVALSHA", b"f" * 40, b"-1"), (b"EVALSHA", b"xx", b"x"), (b"SCRIPT",), (b"SCRIPT", b"LOAD"), (b"SCRIPT", b"LOAD", b"return +"),
    (b"SCRIPT", b"EXISTS", DIGEST),
    (b"SCRIPT", b"LOAD", b"return 1"), (b"SCRIPT", b"LOAD", b"return 1", b"2"), (b"SCRIPT", b"EXISTS"), (b"SCRIPT", b"EXISTS", DIGEST, DIGEST.upper(), b"x"),
    (b"EVALSHA", DIGEST.upper(), b"0"), (b"EVALSHA_RO", DIGEST, b"0"), (b"SCRIPT", b"KILL"), (b"SCRIPT", b"FLUSH", b"x"), (b"SCRIPT", b"FLUSH", b"async"),
    (b"SCRIPT", b"EXISTS", DIGEST), (b"EVALSHA", DIGEST, b"0"), (b"SCRIPT", b"NOSUCH"),
    (b"EVAL_RO", b"return redis.call('set','a',1)", b"0"), (b"EVAL_RO", b"return redis.pcall('set','a',1)", b"0"),
    (b"EVAL_RO", b"return redis.call('get','a')", b"0"), (b"EVAL_RO", b"return redis.call('pfcount','a')", b"0"),
    (b"EVAL_RO", b"return redis.call('publish','a','b')", b"0"),
    (b"MULTI",), (b"SET", b"a", b"5"), (b"EVAL", b"return redis.call('incr',KEYS[1])", b"1", b"a"),
    (b"EVAL", b"return redis.call('incr','b')", b"0"), (b"GET", b"b"),
    (b"EVAL", b"error('x')", b"0"), (b"EXEC",), (b"GET", b"a"),
    (b"SELECT", b"2"), (b"EVAL", b"redis.call('select',3) redis.call('set','q',1) return redis.call('get','q')", b"0"), (b"GET", b"q"),
    (b"SELECT", b"3"), (b"GET", b"q"),
    (b"COMMAND", b"GETKEYS", b"EVAL", b"x", b"2", b"a", b"b", b"c"), (b"COMMAND", b"GETKEYS", b"EVAL", b"x", b"0"),
    (b"COMMAND", b"INFO", b"eval-not"),
]
