package main

// A holder keeps one lock from `hold KEY`, which is answered when it has the lock, to `free`.
type holder struct{ end, ended chan struct{} }

func hold(cycle cycle, key string) *holder {
	taken := make(chan struct{})
	holder := &holder{make(chan struct{}), make(chan struct{})}
	go func() {
		work := func() {
			close(taken)
			<-holder.end
		}
		for cycle(0, key, work) != nil {
		}
		close(holder.ended)
	}()
	<-taken
	return holder
}

func (h *holder) free() {
	close(h.end)
	<-h.ended
}
