#include "CScripts.h"

#include <lua5.1/lua.h>

// Lua is linked statically, so its header is right about it.
const char *script_lua_release(void) { return LUA_RELEASE; }
