//! Build script: compiles the Lua 5.1.5 of the `lua-src` crate with the patches below, and links it for `mlua`.
//!
//! Stock Lua 5.1 hashes only a sample of a long string, is not safe under a memory limit, and does not tell a function whether its
//! results are used. None of that can be changed from outside.

#![expect(clippy::disallowed_methods, reason = "this runs at build time, not in a node")]

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{env, fs};

/// Replaces `old`, which must occur exactly once in `file`.
struct Patch {
    file: &'static str,
    old: &'static str,
    new: &'static str,
}

const PATCHES: &[Patch] = &[
    // Hash every byte, or strings that differ only outside the sample share one bucket. Up to 256 bytes the hash is that of
    // Redis 7.0, so such keys iterate in the same order. Longer strings are hashed a word at a time, which is several times faster.
    Patch {
        file: "lstring.c",
        old: "size_t step = (l>>5)+1;",
        new: "const size_t step = 1; unsigned long long sum = 0, word;",
    },
    Patch {
        file: "lstring.c",
        old: "for (l1=l; l1>=step; l1-=step)",
        new: "for (l1 = l; l > 256 && l1 >= sizeof word; l1 -= sizeof word) {
                memcpy(&word, str + l1 - sizeof word, sizeof word);
                sum = (sum ^ word) * 0x9E3779B97F4A7C15ULL;
                sum ^= sum >> 32;
              }
              h ^= (unsigned int)((sum * 0x9E3779B97F4A7C15ULL) >> 32);
              for (; l1 >= step; l1 -= step)",
    },
    Patch { file: "lstring.c", old: "ts->tsv.len == l &&", new: "ts->tsv.hash == h && ts->tsv.len == l &&" },
    // CVE-2025-46819: the length of a long string's delimiter overflows an int.
    Patch {
        file: "llex.c",
        old: "count++;",
        new: r#"if (++count > (1 << 20)) luaX_lexerror(ls, "long string delimiter too long", 0);"#,
    },
    // `pcall` pushes its status above any number of results. The stack has room for that, but the API checks of a debug build abort.
    Patch { file: "lapi.c", old: "L->ci->top = L->top; }", new: "L->ci->top = L->top + 1; }" },
    // The collector assumes that shrinking cannot fail, but at the memory limit it can. An error on the stack of a suspended
    // coroutine has no handler and aborts the process; one for the string table keeps the cycle from ever ending.
    Patch {
        file: "lgc.c",
        old: "static void traversestack (",
        new: "static void checkSizes (lua_State *L);
              static void shrinkstrings (lua_State *L, void *unused) { checkSizes(L); }
              static void shrinkstack (lua_State *L, void *used) { checkstacksizes(L, (StkId)used); }
              static void traversestack (",
    },
    Patch { file: "lgc.c", old: "checkstacksizes(l, lim);", new: "luaD_rawrunprotected(l, shrinkstack, lim);" },
    Patch { file: "lgc.c", old: "        checkSizes(L);", new: "luaD_rawrunprotected(L, shrinkstrings, NULL);" },
    // A script can catch a failed allocation and raise its message again, or raise that message without one. A flag tells them apart.
    Patch { file: "lstate.h", old: "lu_byte gcstate;", new: "lu_byte outofmemory; lu_byte gcstate;" },
    Patch {
        file: "lmem.c",
        old: "luaD_throw(L, LUA_ERRMEM);",
        new: "{ g->outofmemory = 1; luaD_throw(L, LUA_ERRMEM); }",
    },
    Patch {
        file: "lmem.c",
        old: "void *luaM_toobig (",
        new: "LUA_API lu_byte *lua_outofmemoryflag (lua_State *L) { return &G(L)->outofmemory; }
              void *luaM_toobig (",
    },
    // Lets `redis.call` tell a statement from an expression.
    Patch {
        file: "lapi.c",
        old: "LUA_API int lua_gettop (",
        new: "LUA_API int lua_discardsresults (lua_State *L) { return L->ci->nresults == 0; }
              LUA_API int lua_gettop (",
    },
    // A resize grows the array part and then allocates the hash part. If that fails, the keys that now belong in the array are
    // still in the hash part: reads miss them and `next` loops forever. So move them first.
    Patch {
        file: "ltable.c",
        old: "setarrayvector(L, t, nasize);",
        new: "{
                setarrayvector(L, t, nasize);
                for (i = 0; i < twoto(oldhsize); i++) {
                  int key = arrayindex(key2tval(nold + i));
                  if (key > oldasize && key <= nasize) {
                    setobjt2t(L, &t->array[key - 1], gval(nold + i));
                    setnilvalue(gval(nold + i));
                  }
                }
              }",
    },
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=build.rs");
    let out = PathBuf::from(env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?);
    let (original, patched) = (locate_source(&out.join("probe"))?, out.join("source"));
    fs::create_dir_all(&patched)?;
    let mut build = cc::Build::new();
    for path in files(&original)? {
        let copy = patched.join(path.file_name().ok_or("a source file has no name")?);
        fs::write(&copy, fs::read(&path)?)?;
        if copy.extension().is_some_and(|extension| extension == "c") {
            build.file(copy);
        }
    }
    for Patch { file, old, new } in PATCHES {
        let text = fs::read_to_string(patched.join(file))?;
        if text.matches(old).count() != 1 {
            return Err(format!("cannot patch Lua: `{old}` does not occur exactly once in {file}").into());
        }
        fs::write(patched.join(file), text.replace(old, new))?;
    }
    if env::var_os("CARGO_CFG_DEBUG_ASSERTIONS").is_some() {
        // Optimized like the other dependencies of a debug build.
        build.define("LUA_USE_APICHECK", None).opt_level(2);
    }
    // CVE-2025-46817: Lua's overflow checks rely on signed integers wrapping around, so without this flag they are optimized away.
    build.flag("-fwrapv").define("LUA_USE_POSIX", None).warnings(false);
    // The whole archive, because mlua may come after it on the linker's command line.
    build.link_lib_modifier("-bundle").link_lib_modifier("+whole-archive");
    Ok(build.try_compile("lua")?)
}

/// The directory of Lua's source. `lua-src` only offers to compile it, so the path is read from the compiler's dependency file.
#[expect(unsafe_code, reason = "the environment is the only way to pass a compiler flag through lua-src")]
fn locate_source(out: &Path) -> Result<PathBuf, Box<dyn Error>> {
    let mut flags = env::var_os("CFLAGS").unwrap_or_default();
    flags.push(" -MMD");
    // SAFETY: no other thread has been started yet.
    unsafe { env::set_var("CFLAGS", flags) };
    if out.exists() {
        fs::remove_dir_all(out)?;
    }
    let built = lua_src::Build::new().out_dir(out).opt_level("0").debug(false).try_build(lua_src::Lua51)?;
    let rule = files(built.lib_dir())?.into_iter().find(|path| path.to_string_lossy().ends_with("lapi.d"));
    let rule = fs::read_to_string(rule.ok_or("the C compiler wrote no dependency file for -MMD")?)?;
    // A rule of make: `lapi.o: DIRECTORY/lapi.c HEADERS`.
    let directory = rule.split_once(".o:").and_then(|(_, inputs)| inputs.split_once("/lapi.c"));
    let (directory, _) = directory.ok_or("the dependency file does not name lapi.c")?;
    let directory = directory.trim_start_matches([' ', '\\', '\n']);
    Ok(directory.replace("\\ ", " ").replace("\\#", "#").replace("$$", "$").into())
}

/// Sorted, for a reproducible build.
fn files(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut paths = fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect::<std::io::Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}
