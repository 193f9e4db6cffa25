import java.util.Map;
import java.util.Scanner;
import java.util.stream.IntStream;

/** Counts with 8 threads that need the lock for each step. Each line on standard input begins a round of 200 steps. */
final class Counter {
    private static volatile int count;

    public static void main(String[] args) throws Exception {
        for (var lines = new Scanner(System.in); lines.hasNextLine(); lines.nextLine()) {
            var threads = IntStream.range(0, 8).mapToObj(number -> new Thread(Counter::work)).toList();
            threads.forEach(Thread::start);
            for (var thread : threads) {
                thread.join();
            }
            System.out.println(count);
        }
    }

    private static void work() {
        for (int step = 0; step < 25; step++) {
            try (var lease = Pawl.lock("counter", Map.of("wait", "30s"))) {
                int seen = count;
                Thread.yield();
                count = seen + 1;
            } catch (Exception error) {
                error.printStackTrace();
            }
        }
    }
}
