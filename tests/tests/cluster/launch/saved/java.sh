# A Java program with default options goes on through three saves.
cat >Rounds.java <<'JOB'
public class Rounds {
    public static void main(String[] arguments) throws Exception {
        int round = 0;
        for (; !new java.io.File("stop").exists(); round++) {
            System.out.println("round " + java.util.stream.IntStream.range(0, round).parallel().map(each -> 1).sum());
            System.gc();
            Thread.sleep(50);
        }
        System.out.println("done after " + round + " rounds");
    }
}
JOB
javac Rounds.java || fail "cannot compile"
for node in 1 2 1; do
    start -H node$node java Rounds
    progress 3
    save
done
touch stop
start -H node2 java Rounds
ends_with 0
check_rounds
