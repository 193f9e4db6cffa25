package deposit

import (
	"bufio"
	"context"
	"database/sql"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"strings"
	"testing"

	_ "github.com/jackc/pgx/v5/stdlib"

	pawl "github.com/pawl-dev/pawl/clients/go"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// startDatabase starts a Postgres with clients/conformance/accounts.sql, and returns its URL.
func startDatabase(t *testing.T) string {
	command := exec.Command("python3", "-m", "conformance.accounts")
	command.Dir = "../../.."
	command.Stderr = os.Stderr
	input, err := command.StdinPipe()
	must(t, err)
	output, err := command.StdoutPipe()
	must(t, err)

	must(t, command.Start())
	t.Cleanup(func() {
		input.Close()
		command.Wait()
	})

	url, err := bufio.NewReader(output).ReadString('\n')
	must(t, err)
	return strings.TrimSpace(url)
}

// A bank is the handler with a real database.
type bank struct {
	t       *testing.T
	sidecar *pawl.MemorySidecar
	mux     *http.ServeMux
	// admin is the test's own connection.
	admin *sql.Conn
}

func newBank(t *testing.T) *bank {
	t.Parallel()
	db, err := sql.Open("pgx", startDatabase(t))
	must(t, err)
	t.Cleanup(func() { db.Close() })
	admin, err := db.Conn(context.Background())
	must(t, err)

	sidecar := new(pawl.MemorySidecar)
	locks, err := pawl.NewClient(pawl.WithMemorySidecar(sidecar))
	must(t, err)

	mux := http.NewServeMux()
	mux.Handle("POST /accounts/{id}/deposits", Handler(locks, db))
	return &bank{t, sidecar, mux, admin}
}

func newRequest(id string, body io.Reader) *http.Request {
	return httptest.NewRequest(http.MethodPost, "/accounts/"+id+"/deposits", body)
}

func newDeposit(id, amount string) *http.Request {
	return newRequest(id, strings.NewReader(`{"amount": `+amount+`}`))
}

// A pendingResponse delivers the response to a request that is served in the background.
type pendingResponse <-chan *httptest.ResponseRecorder

func (b *bank) send(request *http.Request) pendingResponse {
	pending := make(chan *httptest.ResponseRecorder, 1)
	go func() {
		response := httptest.NewRecorder()
		b.mux.ServeHTTP(response, request)
		pending <- response
	}()
	return pending
}

// wantStatus waits for a response, and returns its body.
func (b *bank) wantStatus(pending pendingResponse, want int) string {
	b.t.Helper()
	response := <-pending
	if response.Code != want {
		b.t.Errorf("got %d (%s), want %d", response.Code, response.Body, want)
	}
	return strings.TrimSpace(response.Body.String())
}

func (b *bank) wantBalance(want int) {
	b.t.Helper()
	var got int
	row := b.admin.QueryRowContext(b.t.Context(), "SELECT balance FROM account WHERE id = 42")
	must(b.t, row.Scan(&got))
	if got != want {
		b.t.Errorf("got the balance %d, want %d", got, want)
	}
}

func (b *bank) exec(statement string) {
	b.t.Helper()
	_, err := b.admin.ExecContext(b.t.Context(), statement)
	must(b.t, err)
}

func TestWriteThatArrivesAfterTheNextHoldersReadIsRefused(t *testing.T) {
	bank := newBank(t)
	bank.exec("SELECT delay_write(1), delay_write(2)")

	// net/http cancels a request's context when its caller disconnects.
	ctx, disconnect := context.WithCancel(t.Context())
	former := bank.send(newDeposit("42", "1").WithContext(ctx))
	bank.exec("SELECT await_write(1)")
	disconnect()
	bank.wantStatus(former, http.StatusServiceUnavailable)

	next := bank.send(newDeposit("42", "10"))
	bank.exec("SELECT await_write(2)")

	// The next holder has read 0, so it would overwrite any other balance.
	bank.exec("SELECT finish_write(1)")
	bank.wantBalance(0)

	bank.exec("SELECT finish_write(2)")
	bank.wantStatus(next, http.StatusOK)
	bank.wantBalance(10)
}

func TestStaleTokenIsNoSuccess(t *testing.T) {
	bank := newBank(t)
	bank.exec("SELECT delay_write(1)")
	refusedWrite := bank.send(newDeposit("42", "1"))
	bank.exec("SELECT await_write(1)")

	bank.exec("UPDATE account SET fence = 100")
	bank.exec("SELECT finish_write(1)")
	bank.wantStatus(refusedWrite, http.StatusServiceUnavailable)

	refusedRead := bank.send(newDeposit("42", "1"))
	bank.wantStatus(refusedRead, http.StatusServiceUnavailable)
	bank.wantBalance(0)
}

func TestAllSpellingsOfAnIDWaitForOneKey(t *testing.T) {
	bank := newBank(t)
	must(t, bank.sidecar.Hold("account/42"))

	var waiters []pendingResponse
	for _, id := range []string{"42", "042", "+42"} {
		waiters = append(waiters, bank.send(newDeposit(id, "1")))
	}
	bank.wantStatus(bank.send(newDeposit("43", "1")), http.StatusOK)

	for _, waiter := range waiters {
		bank.wantStatus(waiter, http.StatusConflict)
	}
	bank.wantBalance(0)
}

func TestBadRequestOrOutageChangesNothing(t *testing.T) {
	bank := newBank(t)
	tooLarge := strings.Repeat(" ", maxBodyBytes) + "1"
	for _, amount := range []string{"-1", "0", "1.5", `"1"`, "9999999999", tooLarge} {
		bank.wantStatus(bank.send(newDeposit("42", amount)), http.StatusBadRequest)
	}
	bank.wantStatus(bank.send(newDeposit("x", "1")), http.StatusBadRequest)
	bank.wantStatus(bank.send(newDeposit("7", "1")), http.StatusNotFound)

	bank.sidecar.Fail()
	bank.wantStatus(bank.send(newDeposit("42", "1")), http.StatusServiceUnavailable)
	bank.wantBalance(0)
}

func TestSlowUploadDoesNotBlockItsKey(t *testing.T) {
	bank := newBank(t)
	body, upload := io.Pipe()
	slow := bank.send(newRequest("42", body))

	// A write to the pipe returns when the handler has read it.
	io.WriteString(upload, `{"amount":`)
	bank.wantStatus(bank.send(newDeposit("42", "10")), http.StatusOK)

	io.WriteString(upload, "1}")
	if got, want := bank.wantStatus(slow, http.StatusOK), `{"balance":11}`; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

// A slowReader calls a function while the handler waits to write its response.
type slowReader struct {
	http.ResponseWriter
	meanwhile func()
}

func (r slowReader) Write(data []byte) (int, error) {
	r.meanwhile()
	return r.ResponseWriter.Write(data)
}

func TestUnreadResponseDoesNotBlockItsKey(t *testing.T) {
	bank := newBank(t)
	depositAgain := func() { bank.wantStatus(bank.send(newDeposit("42", "10")), http.StatusOK) }

	bank.mux.ServeHTTP(slowReader{httptest.NewRecorder(), depositAgain}, newDeposit("42", "1"))
	bank.wantBalance(11)
}
