
-- Lists a key's holders and counts its waiters. It has no arguments of its own.
--
-- Returns the key's state (see key_state.lua). While nothing may be granted, the line "recovering"
-- comes first.
return (is_paused and 'recovering\n' or '') .. read_key_state()
