package main

import (
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// load answers `load FILE CONNECTIONS MILLISECONDS`: each connection locks the keys of the file, from another place on. The
// answer has the number of cycles that ended in time.
func load(cycle cycle, words []string) string {
	text, err := os.ReadFile(words[1])
	if err != nil {
		log.Fatal(err)
	}
	keys, connections := strings.Fields(string(text)), number(words[2])
	end := time.Now().Add(time.Duration(number(words[3])) * time.Millisecond)
	var done atomic.Int64
	var held sync.Map
	var workers sync.WaitGroup
	for connection := range connections {
		workers.Go(func() {
			for next := connection * (len(keys) / connections); time.Now().Before(end); next++ {
				key := keys[next%len(keys)]
				flag, _ := held.LoadOrStore(key, &atomic.Bool{})
				work := func() {
					if flag.(*atomic.Bool).Swap(true) {
						log.Fatal("two clients hold the same key: ", key)
					}
					flag.(*atomic.Bool).Store(false)
				}
				if err := cycle(connection, "load/"+key, work); err != nil {
					log.Fatal(err)
				}
				if time.Now().Before(end) {
					done.Add(1)
				}
			}
		})
	}
	workers.Wait()
	return fmt.Sprint("done ", done.Load())
}

func number(word string) int {
	value, err := strconv.Atoi(word)
	if err != nil {
		log.Fatal(err)
	}
	return value
}
