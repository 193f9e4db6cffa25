// Counts with 8 goroutines that need the lock for each step. Each line on standard input begins a round of 200 steps.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"runtime"
	"sync"
	"sync/atomic"

	"pawl.dev/recipes/pawl"
)

func main() {
	var count atomic.Int64
	step := func(context.Context, *pawl.Lease) error {
		seen := count.Load()
		runtime.Gosched()
		count.Store(seen + 1)
		return nil
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var workers sync.WaitGroup
		for range 8 {
			workers.Go(func() {
				for range 25 {
					if err := pawl.WithLock(context.Background(), "counter", pawl.Ask{Wait: "30s"}, step); err != nil {
						log.Fatal(err)
					}
				}
			})
		}
		workers.Wait()
		fmt.Println(count.Load())
	}
}
