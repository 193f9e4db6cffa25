import com.google.gson.JsonParser;
import dev.pawl.client.PawlClient;
import java.io.BufferedInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.net.Socket;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.LongSummaryStatistics;
import java.util.Scanner;
import java.util.concurrent.FutureTask;
import java.util.concurrent.Semaphore;
import java.util.concurrent.locks.LockSupport;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.ExponentialBackoffRetry;
import org.redisson.Redisson;
import org.redisson.config.Config;

/**
 * Runs and times the cycles of several lock clients for Java in one process. It has the commands
 * of the Go program next to it, except for {@code load} and {@code handover}.
 */
final class Peer {
  /** Acquires a key, and returns what releases it. */
  interface Client {
    AutoCloseable lock(String key) throws Exception;
  }

  private static final long PID = ProcessHandle.current().pid();
  private static long lastKey;

  public static void main(String[] args) throws Exception {
    // The threads of the clients would keep the program running after an error.
    Thread.currentThread().setUncaughtExceptionHandler((thread, error) -> {
      error.printStackTrace();
      System.exit(1);
    });

    var clients = new HashMap<String, Client>();
    Features features = null;
    for (var lines = new Scanner(System.in); lines.hasNextLine(); ) {
      String[] words = lines.nextLine().split(" ");
      if (words[0].equals("open")) {
        clients.put(words[1], open(words[2], words[3]));
        System.out.println("done");
      } else if (words[0].equals("connect")) {
        features = new Features(words[2]);
        System.out.println("done");
      } else if (words[0].equals("time")) {
        List<String> arguments = List.of(words).subList(2, words.length);
        System.out.println("done " + features.time(words[1], arguments));
      } else if (words[0].equals("contend")) {
        var pods = new ArrayList<Client>();
        for (int pod = 0; pod < Integer.parseInt(words[2]); pod++) {
          pods.add(clients.get(words[1] + "-" + pod));
        }
        long holdNanos = Long.parseLong(words[3]) * 1000;
        long durationNanos = Long.parseLong(words[4]) * 1_000_000;
        System.out.println("done " + contend(pods, holdNanos, durationNanos));
      } else {
        int count = Integer.parseInt(words[2]);
        long thinkNanos = Long.parseLong(words[3]) * 1000;
        long holdNanos = Long.parseLong(words[4]) * 1000;
        String sameKey = words.length > 5 ? words[5] : null;
        Client client = clients.get(words[1]);
        System.out.println("done " + cycles(client, count, thinkNanos, holdNanos, sameKey));
      }
    }
    System.exit(0);
  }

  private static Client open(String kind, String address) throws IOException {
    return switch (kind) {
      case "bare" -> new Bare(address);
      case "lean" -> new Lean(address);
      case "pawl" -> PawlClient.builder().url("http://" + address).build()::lock;
      case "curator" -> curator(address);
      case "redisson" -> redisson(address);
      default -> throw new IllegalArgumentException("no such kind of client: " + kind);
    };
  }

  private static String cycles(
      Client client, int count, long thinkNanos, long holdNanos, String sameKey) throws Exception {
    long[] acquires = new long[count];
    long[] releases = new long[count];
    long[] totals = new long[count];

    for (int i = 0; i < count; i++) {
      String key = sameKey != null ? sameKey : freshKey();
      LockSupport.parkNanos(thinkNanos);

      long start = System.nanoTime();
      AutoCloseable lock = client.lock(key);
      acquires[i] = System.nanoTime() - start;
      LockSupport.parkNanos(holdNanos);

      start = System.nanoTime();
      lock.close();
      releases[i] = System.nanoTime() - start;
      totals[i] = acquires[i] + releases[i];
    }
    return medianMicros(acquires) + " " + medianMicros(releases) + " " + medianMicros(totals);
  }

  private static String contend(List<Client> pods, long holdNanos, long durationNanos)
      throws Exception {
    String key = freshKey();
    long start = System.nanoTime();
    var inside = new Semaphore(1);
    var waits = new LongSummaryStatistics();

    var callers = new ArrayList<FutureTask<Void>>();
    for (Client pod : pods) {
      var caller = new FutureTask<Void>(() -> {
        while (System.nanoTime() - start < durationNanos) {
          long requestedAt = System.nanoTime();
          try (AutoCloseable lock = pod.lock(key)) {
            if (!inside.tryAcquire()) {
              throw new IllegalStateException("the key has two holders");
            }

            waits.accept(System.nanoTime() - requestedAt);
            LockSupport.parkNanos(holdNanos);
            inside.release();
          }
        }
        return null;
      });
      callers.add(caller);
      new Thread(caller).start();
    }

    for (var caller : callers) {
      caller.get();
    }
    return waits.getCount() + " " + (System.nanoTime() - start) / 1e9 + " " + waits.getMax() / 1e6;
  }

  private static String freshKey() {
    return "fresh/" + PID + "/" + ++lastKey;
  }

  private static double medianMicros(long[] nanos) {
    Arrays.sort(nanos);
    return nanos[nanos.length / 2] / 1000.0;
  }

  private static Client curator(String address) {
    var client = CuratorFrameworkFactory.newClient(address, new ExponentialBackoffRetry(1000, 3));
    client.start();
    return key -> {
      var mutex = new InterProcessMutex(client, "/curator/" + key);
      mutex.acquire();
      return mutex::release;
    };
  }

  private static Client redisson(String address) {
    var config = new Config();
    config.useSingleServer().setAddress("redis://" + address);
    var client = Redisson.create(config);
    return key -> {
      var lock = client.getLock(key);
      lock.lock();
      return lock::unlock;
    };
  }

  /** Makes plain calls through the JDK's HTTP client, as an application without Pawl's would. */
  private static final class Bare implements Client {
    private final HttpClient http =
        HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
    private final String url;

    Bare(String address) {
      url = "http://" + address;
    }

    @Override
    public AutoCloseable lock(String key) throws IOException, InterruptedException {
      String grant = send("POST", "/v1/locks/-/" + key, 200);
      String leaseId = JsonParser.parseString(grant).getAsJsonObject().get("leaseId").getAsString();
      return () -> send("DELETE", "/v1/leases/" + leaseId, 204);
    }

    private String send(String method, String path, int expectedStatus)
        throws IOException, InterruptedException {
      HttpRequest request =
          HttpRequest.newBuilder(URI.create(url + path))
              .method(method, HttpRequest.BodyPublishers.noBody())
              .build();

      HttpResponse<String> response = http.send(request, HttpResponse.BodyHandlers.ofString());
      if (response.statusCode() != expectedStatus) {
        throw new IOException(response.statusCode() + ": " + response.body());
      }
      return response.body();
    }
  }

  /** Speaks just enough HTTP/1.1 for the sidecar's responses. */
  private static final class Lean implements Client {
    private static final String LENGTH_HEADER = "content-length: ";
    private static final String LEASE_FIELD = "\"leaseId\":\"";

    private final Socket socket;
    private final InputStream input;

    Lean(String address) throws IOException {
      String[] hostAndPort = address.split(":");
      socket = new Socket(hostAndPort[0], Integer.parseInt(hostAndPort[1]));
      socket.setTcpNoDelay(true);
      input = new BufferedInputStream(socket.getInputStream());
    }

    @Override
    public AutoCloseable lock(String key) throws IOException {
      String grant = send("POST /v1/locks/-/" + key, " 200 ");
      int start = grant.indexOf(LEASE_FIELD) + LEASE_FIELD.length();
      String leaseId = grant.substring(start, grant.indexOf('"', start));
      return () -> send("DELETE /v1/leases/" + leaseId, " 204 ");
    }

    private String send(String methodAndPath, String expectedStatus) throws IOException {
      String request = methodAndPath + " HTTP/1.1\r\nhost: localhost\r\n\r\n";
      socket.getOutputStream().write(request.getBytes(StandardCharsets.UTF_8));

      String statusLine = readLine();
      int length = 0;
      for (String line = readLine(); !line.isEmpty(); line = readLine()) {
        if (line.regionMatches(true, 0, LENGTH_HEADER, 0, LENGTH_HEADER.length())) {
          length = Integer.parseInt(line.substring(LENGTH_HEADER.length()));
        }
      }

      String body = new String(input.readNBytes(length), StandardCharsets.UTF_8);
      if (!statusLine.contains(expectedStatus)) {
        throw new IOException(statusLine + ": " + body);
      }
      return body;
    }

    private String readLine() throws IOException {
      var line = new StringBuilder();
      for (int next = input.read(); next != '\n' && next >= 0; next = input.read()) {
        line.append((char) next);
      }
      return line.toString().strip();
    }
  }
}
