import java.util.Scanner;

/** Checks each line of the input as a key, through the guide's example, and prints the outcome. */
class Driver {
    public static void main(String[] args) {
        var keys = new Scanner(System.in);
        while (keys.hasNextLine()) {
            try {
                System.out.println(Limiter.isAllowed(keys.nextLine()) ? "allowed" : "denied");
            } catch (Exception error) {
                System.out.println("error: " + error.toString().replace('\n', ' '));
            }
        }
    }
}
