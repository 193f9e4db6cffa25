
-- Returns the server's time and the mark in KEYS[3], or nil if the key has none. The sidecar parses
-- it, and joining the two would copy it.
return { now_text, call('GET', KEYS[3]) }
