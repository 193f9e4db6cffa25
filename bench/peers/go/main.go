// Command go-peer runs and times the cycles of several lock clients in one process.
//
// Each line on standard input is a command, and is answered with `done` and its results:
//
//	open NAME KIND ADDRESS               creates a client
//	cycles NAME COUNT THINK HOLD [KEY]   median µs of an acquire, of a release, and of both
//	load NAME CONNECTIONS MILLIS         number of cycles, each on a fresh key
//	bursts NAME CALLERS MILLIS           number of cycles, and their 99th percentile in ms
//	handover NAME NAME MILLIS            number of hand-overs, and their median µs
//	contend NAME PODS HOLD MILLIS        grants to NAME-0, NAME-1, …, seconds, longest wait in ms
//	connect KIND ADDRESS                 selects the client of `time`
//	time OPERATION [KEY…] [ARGUMENT]     µs of one call, and 0 if it was refused or skipped, or else 1
//
// THINK and HOLD are the µs before each acquire and before each release. Neither is measured.
package main

import (
	"bufio"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"time"
)

func main() {
	clients := map[string]client{}
	var perform performer
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var results []any
		switch words := strings.Fields(lines.Text()); words[0] {
		case "open":
			clients[words[1]] = open(words[2], words[3])
		case "cycles":
			count, key := number(words[2]), strings.Join(words[5:], "")
			results = cycles(clients[words[1]], count, micros(words[3]), micros(words[4]), key)
		case "load":
			results = load(clients[words[1]], number(words[2]), millis(words[3]))
		case "bursts":
			results = bursts(clients[words[1]], number(words[2]), millis(words[3]))
		case "handover":
			results = handover(clients[words[1]], clients[words[2]], millis(words[3]))
		case "contend":
			var pods []client
			for pod := range number(words[2]) {
				pods = append(pods, clients[fmt.Sprintf("%s-%d", words[1], pod)])
			}
			results = contend(pods, micros(words[3]), millis(words[4]))
		case "connect":
			perform = connect(words[1], words[2])
		case "time":
			results = timeCall(perform, words[1], words[2:])
		default:
			log.Fatal("no such command: ", words[0])
		}
		fmt.Println(append([]any{"done"}, results...)...)
	}
}

func number(word string) int {
	return must(strconv.Atoi(word))
}

func micros(word string) time.Duration {
	return time.Duration(number(word)) * time.Microsecond
}

func millis(word string) time.Duration {
	return time.Duration(number(word)) * time.Millisecond
}

// check ends the program on any error, because the measurement would be meaningless.
func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
