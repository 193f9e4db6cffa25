package pawl_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// program has the names that the README's examples use, and runs the examples in place of %s.
const program = `package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	pawl "github.com/pawl-dev/pawl/clients/go"
)

func synchronize(ctx context.Context) error      { fmt.Println("syncing"); return ctx.Err() }
func report(context.Context, *pawl.Lease) error { fmt.Println("reporting"); return nil }
func serve(context.Context, *pawl.Lease) error  { fmt.Println("leading"); return nil }

func run(example func(context.Context, *pawl.Client) error) {
	locks, err := pawl.NewClient()
	if err == nil {
		err = example(context.Background(), locks)
	}
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	// A job that starts just before the local midnight belongs to the next day.
	start := time.Date(2040, 1, 30, 23, 59, 55, 0, time.UTC)
	time.Local = time.FixedZone("", int(time.Until(start).Seconds()))

%s
	run(func(ctx context.Context, locks *pawl.Client) error {
		ran, err := locks.Once(ctx, "report", report, pawl.Occurrence("2040-01-31"))
		fmt.Println("reported twice:", ran)
		return err
	})
}
`

func TestReadmeWorksInAnEmptyProject(t *testing.T) {
	checkout, err := filepath.Abs("../..")
	must(t, err)

	var examples strings.Builder
	for _, block := range readmeBlocks(t, "go") {
		fmt.Fprintf(&examples,
			"run(func(ctx context.Context, locks *pawl.Client) error {\n%s})\n", block)
	}
	project := t.TempDir()
	source := fmt.Appendf(nil, program, examples.String())
	must(t, os.WriteFile(filepath.Join(project, "main.go"), source, 0o600))

	// Without a proxy, the installation fails if the client gains a dependency.
	script := "go mod init example.com/app\n" + readmeBlocks(t, "sh")[0] + "go run ."
	command := exec.Command("sh", "-ec", script)
	command.Dir = project
	command.Env = append(os.Environ(), "CHECKOUT="+checkout, "GOPROXY=off", "PAWL_URL=memory:")

	output, err := command.CombinedOutput()
	want := "writing with the token 1\nsyncing\nreporting\nleading\nsharing the outer lease\n" +
		"reported twice: false\n"
	if err != nil || !strings.HasSuffix(string(output), want) {
		t.Fatalf("got %v and the output:\n%s\nwant it to end with:\n%s", err, output, want)
	}
}

func readmeBlocks(t *testing.T, language string) []string {
	readme, err := os.ReadFile("README.md")
	must(t, err)

	var blocks []string
	pattern := regexp.MustCompile("(?s)```" + language + "\n(.*?)```")
	for _, match := range pattern.FindAllStringSubmatch(string(readme), -1) {
		blocks = append(blocks, match[1])
	}
	return blocks
}
