import java.util.Scanner;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.ExponentialBackoffRetry;

/**
 * Acquires and releases locks with Apache Curator: {@code Curator HOST:PORT}. Each line on standard input has a number of cycles,
 * and a key if all of them use the same one. The answer is {@code done}.
 */
final class Curator {
    public static void main(String[] args) throws Exception {
        var client = CuratorFrameworkFactory.newClient(args[0], new ExponentialBackoffRetry(1000, 3));
        client.start();
        var lines = new Scanner(System.in);
        for (long fresh = 0; lines.hasNextLine(); ) {
            String[] words = lines.nextLine().split(" ");
            for (int count = 0; count < Integer.parseInt(words[0]); count++) {
                var lock = new InterProcessMutex(client, "/curator/" + (words.length > 1 ? words[1] : fresh++));
                lock.acquire();
                lock.release();
            }
            System.out.println("done");
        }
        System.exit(0);
    }
}
